"""Keeps keys, values and other foreign text from controlling the user's terminal.

Standard output and standard error escape control characters if they are terminals, so no command
has to. Pipes and files get the bytes unchanged.
"""

from __future__ import annotations

import io
import os
import re
import sys
from typing import Any, BinaryIO

from kvserver.tools.cli.printing import quoted

CONTROLS = re.compile(r"[\0-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\udc80-\udcff]")
"""All but tab and newline; also changes of the writing direction, and bytes that aren't UTF-8."""


def escaped(text: str) -> str:
    return CONTROLS.sub(lambda found: quoted(found[0])[1:-1], text)


def one_line(name: str | bytes) -> str:
    """A name in a list. On a terminal its newlines are escaped too: they could fake other lines."""
    text = os.fsdecode(name)
    return escaped(text).replace("\n", "\\n") if sys.stdout.isatty() else text


class Terminal(io.RawIOBase):
    """Escapes what is written to a terminal. Each write consists of whole characters."""

    def __init__(self, unescaped: BinaryIO) -> None:
        self.unescaped = unescaped

    def write(self, data: Any) -> int:
        self.unescaped.write(escaped(str(data, "utf-8", "surrogateescape")).encode())
        self.unescaped.flush()
        return len(data)

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.unescaped.fileno()


def escape_terminal_output() -> None:
    """Programs that draw on the terminal have to use `sys.__stdout__` afterwards."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream.isatty():
            terminal: Any = Terminal(stream.buffer)
            text = io.TextIOWrapper(
                terminal, "utf-8", "surrogateescape", line_buffering=True, write_through=True
            )
            setattr(sys, name, text)


def write_binary(data: bytes) -> None:
    """For a binary format that the user has asked for."""
    stream = getattr(sys.stdout.buffer, "unescaped", sys.stdout.buffer)
    stream.write(data)
    stream.flush()
