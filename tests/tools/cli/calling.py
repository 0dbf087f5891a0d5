"""Calls kvctl or kvutl in the test's process."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from click.testing import CliRunner

from kvserver.tools.kvctl.main import run_kvctl


@dataclass(frozen=True, slots=True)
class Result:
    """Exit code and output of a command."""

    code: int
    out: str
    err: str


Program = Callable[[Sequence[str]], int]


def call(
    *arguments: str, stdin: bytes = b"", program: Program = run_kvctl, **environment: str
) -> Result:
    with CliRunner(env=environment).isolation(stdin) as (out, err, _):
        code = program(arguments)
        sys.stdout.flush()
        sys.stderr.flush()
    return Result(
        code, *(stream.getvalue().decode(errors="backslashreplace") for stream in (out, err))
    )
