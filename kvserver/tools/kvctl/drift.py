"""Reserves the exit status 1 for drift in commands that run with --exit-code.

Like etcdctl, kvctl otherwise exits with 1 after most errors, including a mistyped option. A script
would take these errors for a difference between the cluster and its file."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from itertools import takewhile

from kvserver.tools.cli.arguments import EXIT_FAILED, CommandFailed

EXIT_DRIFT = 1
EXIT_CHECK_FAILED = 2


class Drift(CommandFailed):
    """The cluster differs from a file. `with_drift_status` converts `CODE` to the exit status."""

    CODE = -1

    def __init__(self, message: str) -> None:
        super().__init__(message, self.CODE)


def with_drift_status(arguments: Sequence[str], run: Callable[[], int]) -> int:
    """Call `run`, which runs the command line `arguments`, and return the exit status."""
    own_words = takewhile(lambda word: word != "--", arguments)
    if not any(word.partition("=")[0] == "--exit-code" for word in own_words):
        return run()
    try:
        code = run()
    except Exception:  # Python would exit with 1
        sys.excepthook(*sys.exc_info())
        code = EXIT_FAILED
    return {Drift.CODE: EXIT_DRIFT, EXIT_FAILED: EXIT_CHECK_FAILED}.get(code, code)
