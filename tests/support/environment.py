"""Gives the tests, and all programs that they start, the same environment on every machine.

This is a plugin (`addopts` in pyproject.toml), because Django reads the console's settings before
any conftest.py is imported.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
KEPT = re.compile(
    "PATH|HOME|USER|LOGNAME|TMPDIR|XDG_CACHE_HOME|LD_LIBRARY_PATH|TERM|BUILD_NUMBER|PYTEST_.*"
    # for the tests that compile or install something
    "|CC|PIP_.*|UV_.*|GO(PROXY|SUMDB|PATH|CACHE|MODCACHE)|SSL_CERT_(FILE|DIR)"
    # options of the tests
    "|KEYDECK_(PROGRAMS|WHEEL|COMMAND|COMPAT_SUBJECT|CHAOS_KEEP|SHOTS|.*DIFFERENTIAL_OPERATIONS)"
    "|KEYDECK_TEST_QUOTA_MIB"
)
"""All other variables are removed, such as http_proxy, ETCDCTL_ENDPOINTS, KEYDECK_DATABASE_URL and
AWS_ACCESS_KEY_ID."""
CLEANED = "PYTEST_ENVIRONMENT_IS_CLEAN"
"""Tells a pytest that a test has started to keep the variables that the test has set."""
FIXED = {"LANG": "C.UTF-8", "TZ": "UTC", "KEYDECK_COMPILED": "0", CLEANED: "1"}


def cleaned(variables: Mapping[str, str]) -> dict[str, str]:
    kept = {name: value for name, value in variables.items() if KEPT.fullmatch(name)}
    if "KEYDECK_PROGRAMS" not in kept:
        # Otherwise the programs of a borrowed `.venv` would run the sources of another checkout.
        kept["PYTHONPATH"] = str(REPOSITORY)
    return kept | FIXED


def _reset_signals() -> None:
    """A shell starts background jobs with SIGINT ignored, and `nohup` ignores SIGHUP. Programs
    inherit that, and wouldn't end when a test interrupts them."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests() -> Iterator[None]:
    if CLEANED not in os.environ:
        variables = cleaned(os.environ)
        os.environ.clear()
        os.environ.update(variables)
        time.tzset()
        os.umask(0o022)
        _reset_signals()
    return (yield)
