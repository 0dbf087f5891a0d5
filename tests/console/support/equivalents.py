"""Runs the Python and curl code that the console displays."""

import json
import subprocess
import sys

from console.equivalents.command import Command
from tests.support.programs.tools import system_program


def run(words: list[str]) -> list[dict]:
    done = subprocess.run(words, capture_output=True, timeout=20, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return [json.loads(line) for line in done.stdout.decode().splitlines() if line]


def by_curl(command: Command) -> list[dict]:
    system_program("curl")
    return run(["bash", "-c", command.curl])


def by_python(command: Command) -> list[dict]:
    text = command.python.replace("print(json.loads(line))", "print(json.dumps(json.loads(line)))")
    return run([sys.executable, "-c", text])
