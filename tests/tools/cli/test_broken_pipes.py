"""A closed output ends a command quietly. A closed connection is an error that it can retry."""

import os
import subprocess
import sys

import pytest

PREPARE = "from kvserver.tools.cli.arguments import prepare_process; prepare_process()\n"


def run_without_reader(code: str) -> subprocess.CompletedProcess[bytes]:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-c", PREPARE + code]
        return subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, timeout=60)


def test_write_to_a_closed_socket_raises() -> None:
    result = run_without_reader("import socket; socket.socketpair()[0].send(b'x')")
    assert b"BrokenPipeError" in result.stderr


@pytest.mark.parametrize(
    "code", ["print()", "import threading as t; t.Thread(target=print, args=['x' * 10**6]).start()"]
)
def test_write_to_a_closed_output_exits_quietly(code: str) -> None:
    result = run_without_reader(code)
    assert (result.returncode, result.stderr) == (141, b"")
