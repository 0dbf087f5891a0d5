"""Calls kvctl or kvutl in the test's process."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from click.testing import CliRunner

from kvserver.client import Client, ClientConfig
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
    with _closing_clients(), CliRunner(env=environment).isolation(stdin) as (out, err, _):
        code = program(arguments)
        sys.stdout.flush()
        sys.stderr.flush()
    return Result(
        code, *(stream.getvalue().decode(errors="backslashreplace") for stream in (out, err))
    )


@contextmanager
def _closing_clients() -> Iterator[None]:
    """Close a command's clients, which kvctl leaves to the end of its process. Otherwise their
    threads would keep reconnecting during later tests."""
    clients = ExitStack()

    def open_client(config: ClientConfig) -> Client:
        return clients.enter_context(Client(config))

    with clients, patch("kvserver.tools.kvctl.connection.Client", open_client):
        yield
