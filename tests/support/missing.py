"""Decides what happens to a test that needs something that this machine lacks."""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def missing(what: str, remedy: str) -> NoReturn:
    """Skip the running test, or fail it in CI. `remedy` says how to get `what`."""
    reason = f"needs {what}: {remedy}"
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
