"""Sets up the standard streams of kvctl and kvutl, so that no command has to handle these cases:

- Keys and values may contain control characters, which a terminal would execute. Output to a
  terminal is therefore escaped. Pipes and files get the bytes unchanged.
- The reader of the output may exit early, as `head` does. The process then exits quietly.
- The input may be a non-blocking pipe. Reads still wait for data.
"""

from __future__ import annotations

import io
import os
import re
import select
import signal
import sys
from typing import Any, BinaryIO

from kvserver.tools.cli.printing import quoted

CONTROLS = re.compile(r"[\0-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\udc80-\udcff]")
"""The characters to escape: controls except tab and newline, bidi controls and non-UTF-8 bytes."""


def escaped(text: str) -> str:
    return CONTROLS.sub(lambda match: quoted(match[0])[1:-1], text)


def one_line(name: str | bytes) -> str:
    """Return `name` for a report, with newlines and other control characters escaped, so that it
    can't add lines. Output that scripts read back, such as that of `get`, must not use this."""
    return escaped(os.fsdecode(name)).replace("\n", "\\n")


class Terminal(io.RawIOBase):
    """An output stream that escapes control characters. Each write must be whole UTF-8
    characters."""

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
    """Make stdout and stderr escape control characters if they are terminals. Code that draws on
    the terminal must use `sys.__stdout__` afterwards."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream.isatty():
            terminal: Any = Terminal(stream.buffer)
            text = io.TextIOWrapper(
                terminal, "utf-8", "surrogateescape", line_buffering=True, write_through=True
            )
            setattr(sys, name, text)


class _OutputPipe(io.FileIO):
    def write(self, data: Any) -> int:
        """Write all of `data`. Partial writes are continued here, because with PYTHONUNBUFFERED
        there is no buffer that would continue them."""
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[os.write(self.fileno(), rest) :]
            except BlockingIOError:
                select.select([], [self], [])
            except BrokenPipeError:
                os._exit(128 + signal.SIGPIPE)  # unlike sys.exit, this works in any thread
        return len(data)


def exit_on_closed_output() -> None:
    """Make the process exit quietly when it writes to a closed stdout, as after `| head`.

    SIGPIPE can't be used for this, because writing to a connection that a server has reset raises
    the same signal."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
        pipe = _OutputPipe(stream.fileno(), "w", closefd=False)
        buffer = pipe if stream.write_through else io.BufferedWriter(pipe)
        sys.stdout = io.TextIOWrapper(
            buffer, stream.encoding, "surrogateescape", write_through=stream.write_through
        )


class _BlockingInput(io.RawIOBase):
    def readinto(self, buffer: Any) -> int:
        while True:
            try:
                return os.readv(self.fileno(), [buffer])
            except BlockingIOError:
                select.select([self], [], [])

    def readable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return os.isatty(self.fileno())

    def fileno(self) -> int:
        return 0


def make_input_blocking() -> None:
    """Make reads of stdin wait for data, even if stdin is a non-blocking pipe.

    Otherwise, Python treats an empty pipe as the end of the input. The file descriptor itself stays
    non-blocking, because other processes share that setting."""
    buffer = io.BufferedReader(_BlockingInput())
    sys.stdin = io.TextIOWrapper(buffer, sys.stdin.encoding, sys.stdin.errors, newline="\n")


def write_binary(data: bytes) -> None:
    """Write bytes to standard output without escaping, for a binary format chosen by the user."""
    stream = getattr(sys.stdout.buffer, "unescaped", sys.stdout.buffer)
    stream.write(data)
    stream.flush()
