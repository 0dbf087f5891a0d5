"""A member and `kvctl` for it, running in this process."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import pytest
from click.testing import CliRunner

from kvserver.tools.kvctl.main import run_kvctl
from tests.support.clusters import running_cluster
from tests.support.servers import KEYDECK, ServerProcess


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
    return Result(code, *(each.getvalue().decode(errors="backslashreplace") for each in (out, err)))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("kvctl")) as [one]:
        yield one


@pytest.fixture
def kvctl(server: ServerProcess) -> Callable[..., Result]:
    def run(*arguments: str, stdin: bytes = b"", **environment: str) -> Result:
        endpoints = f"--endpoints={server.client_url}"
        return call(endpoints, "--command-timeout=60s", *arguments, stdin=stdin, **environment)

    return run


@pytest.fixture
def done(kvctl: Callable[..., Result]) -> Callable[..., str]:
    """The output of a command that must succeed."""

    def run(*arguments: str, stdin: bytes = b"", **environment: str) -> str:
        result = kvctl(*arguments, stdin=stdin, **environment)
        assert result.code == 0, result
        return result.out

    return run
