"""Decides what happens to a test that needs something that this machine lacks.

No test skips in another way: ruff rejects `pytest.skip` outside of this module.
"""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def missing(what: str, remedy: str) -> NoReturn:
    """Skip the running test, or fail it in CI. `remedy` says how to get `what`.

    Ends a program that runs outside of pytest, such as the benchmark.
    """
    reason = f"needs {what}: {remedy}"
    if "PYTEST_CURRENT_TEST" not in os.environ:
        raise SystemExit(reason)
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)  # noqa: TID251


def require_root(purpose: str) -> None:
    if os.geteuid() != 0:
        missing(f"root for {purpose}", "run `make test` as root")
