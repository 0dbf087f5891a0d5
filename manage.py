#!/usr/bin/env python3
"""The `keydeck` command in a checkout, plus Django's commands such as `makemigrations`."""

from console.main import manage

if __name__ == "__main__":
    manage()
