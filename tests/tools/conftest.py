"""Fixtures: a running member, and a `kvctl` for it that runs in the test's process."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess
from tests.tools.cli.calling import Result, call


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
    """A function that runs a kvctl command, asserts that it succeeds and returns its output."""

    def run(*arguments: str, stdin: bytes = b"", **environment: str) -> str:
        result = kvctl(*arguments, stdin=stdin, **environment)
        assert result.code == 0, result
        return result.out

    return run
