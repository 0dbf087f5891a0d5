"""A closed output ends a command quietly. A closed connection is an error that it can retry."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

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


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_non_blocking_pipe_gets_all_output(unbuffered: str) -> None:
    code = "import os; os.set_blocking(1, False); print(end='x' * 10**7)"
    assert len(output_of(code, PYTHONUNBUFFERED=unbuffered)) == 10**7


def test_pipe_gets_binary_keys_in_a_strict_locale() -> None:
    assert output_of(r"print('\udcff')", PYTHONIOENCODING="utf-8:strict") == b"\xff\n"


def output_of(code: str, **variables: str) -> bytes:
    command = [sys.executable, "-c", PREPARE + code]
    return subprocess.check_output(command, env=os.environ | variables, timeout=60)


@pytest.mark.parametrize("read", ["sys.stdin.buffer.read()", "sys.stdin.readline()"])
def test_non_blocking_input_is_read_to_its_end(read: str) -> None:
    code = f"import os, sys; os.set_blocking(0, False); print(len({read}))"
    command = [sys.executable, "-c", PREPARE + code]
    assert int(subprocess.check_output(command, input=bytes(10**7), timeout=60)) == 10**7


def test_closed_input_is_empty() -> None:
    reset = "from kvserver.platform.inherited import *; reset_inherited_state()\n"
    code = reset + PREPARE + "import sys; assert not sys.stdin.buffer.read()"
    subprocess.run(["sh", "-c", '"$@" <&-', "sh", sys.executable, "-c", code], check=True)
