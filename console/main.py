"""The entry point of the installed `keydeck` command. It does the same as `manage.py`."""

from __future__ import annotations

import os
import sys


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "console.settings")
    # The settings depend on the data directory and are read before the command parses its options.
    for position, word in enumerate(sys.argv):
        if word == "--data-dir" and position + 1 < len(sys.argv):
            os.environ["KEYDECK_DATA_DIR"] = sys.argv[position + 1]
        elif word.startswith("--data-dir="):
            os.environ["KEYDECK_DATA_DIR"] = word.partition("=")[2]
    from django.core.management import execute_from_command_line

    execute_from_command_line(sys.argv)
