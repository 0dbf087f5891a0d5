"""Log lines as etcd writes them (spec/config.md §6): one JSON object, or console text, per line.

    {"level":"info","ts":"2026-01-02T15:04:05.123456Z","caller":"wal/wal.py:12","msg":"…", …fields}

- There is no global logger. A `Logger` is passed to the code that needs it, and is thread-safe.
- A logger writes to sinks: a standard stream, systemd's journal or a file (`log_rotation.py`).
- In a server, a thread writes to each sink, because a sink can block (`log_queue.py`). It writes
  lines at once, because scripts wait for certain lines to appear.
- A warning that repeats often is omitted, and a later line says how often (see `WARNINGS_MAX`).
- Lines of level error and above also have the field `stacktrace`.
- Callers must never pass passwords or tokens as fields.
"""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from datetime import datetime
from enum import IntEnum
from types import FrameType
from typing import Any, Protocol

from kvserver.platform.clock import Clock, SystemClock, utc

PACKAGE_DIRECTORY = os.path.dirname(os.path.abspath(__file__)) + os.sep
SUMMARY_SECONDS = 60
WARNINGS_MAX = 10
EQUAL_WARNINGS_MAX = 3
"""Within `SUMMARY_SECONDS`, a warning is written at most `WARNINGS_MAX` times, and at most
`EQUAL_WARNINGS_MAX` times with the same fields. Further occurrences are summarized in one line with
the field `repeated`. At level debug, all warnings are written."""
SOURCES_MAX = 50
"""The number of warnings that have separate limits for their source; see `Logger.warn_from`."""
_CALLER_DEPTH = 3
"""Stack frames to skip to reach the code that logs: a helper, `_emit`, and a method like `info`."""
ID_FIELDS = ("to", "from", "sender")
"""The fields that may hold a member's ID, besides those that end in `-id`."""


class Level(IntEnum):
    DEBUG = 10
    INFO = 20
    WARN = 30
    ERROR = 40
    PANIC = 50
    FATAL = 60


LEVELS = {level.name.lower(): level for level in Level}
SYSLOG_PRIORITIES = {
    Level.DEBUG: 7,
    Level.INFO: 6,
    Level.WARN: 4,
    Level.ERROR: 3,
    Level.PANIC: 2,
    Level.FATAL: 2,
}


class Sink(Protocol):
    def write(self, lines: str, level: Level) -> None:
        """Write and flush whole log lines, each with its newline. May raise `OSError`."""

    def close(self) -> None: ...


Format = Callable[[Level, str, str, str, dict[str, Any]], str]


def json_line(level: Level, ts: str, caller: str, msg: str, fields: dict[str, Any]) -> str:
    record = {"level": level.name.lower(), "ts": ts, "caller": caller, "msg": msg, **fields}
    return json.dumps(record, default=_json_value, separators=(",", ":"), ensure_ascii=False) + "\n"


def console_line(level: Level, ts: str, caller: str, msg: str, fields: dict[str, Any]) -> str:
    parts = [ts, level.name.lower(), caller, msg]
    if fields:
        parts.append(json.dumps(fields, default=_json_value, ensure_ascii=False))
    return "\t".join(parts).replace("\n", "\\n") + "\n"


FORMATS: dict[str, Format] = {"json": json_line, "console": console_line}


def _json_value(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    return str(value)


class Logger:
    """Writes log lines to its outputs (sinks), dropping lines below the configured `level`."""

    def __init__(
        self,
        sinks: tuple[Sink, ...],
        level: Level = Level.INFO,
        line: Format = json_line,
        clock: Clock | None = None,
    ) -> None:
        self.level = level
        self.sinks = sinks
        self._line = line
        self._clock = clock or SystemClock()
        self.member_names: dict[str, str] = {}
        """The names of members by their hexadecimal IDs. A line with a known ID gets the name too:
        `peer-id` is followed by `peer-name`."""
        self._lock = threading.RLock()
        self._warnings: dict[tuple[str, Hashable], _Warning] = {}
        self._summarized_at = self._clock.wall()

    def debug(self, msg: str, **fields: Any) -> None:
        self._emit(Level.DEBUG, msg, fields)

    def info(self, msg: str, **fields: Any) -> None:
        self._emit(Level.INFO, msg, fields)

    def warn(self, msg: str, **fields: Any) -> None:
        self._emit(Level.WARN, msg, fields)

    def warn_from(self, source: Hashable, msg: str, **fields: Any) -> bool:
        """Like `warn`, but each `source`, such as a client, has separate limits. Beyond
        `SOURCES_MAX`, new sources share the limits. Return whether the line was written."""
        return self._emit(Level.WARN, msg, fields, source)

    def error(self, msg: str, **fields: Any) -> None:
        self._emit(Level.ERROR, msg, fields)

    def fatal(self, msg: str, **fields: Any) -> None:
        """Log a message at level fatal. This doesn't exit; the caller must end the process."""
        self._emit(Level.FATAL, msg, fields)

    def summarize_if_due(self) -> None:
        """Log how many repetitions of each warning were omitted, if the last such summary is at
        least `SUMMARY_SECONDS` old. Logging a line calls this method too, so only a program that
        may log nothing for a long time has to call it."""
        if abs(self._clock.wall() - self._summarized_at) >= SUMMARY_SECONDS:
            self._summarize()

    def close(self) -> None:
        self._summarize()
        for sink in self.sinks:
            sink.close()

    def _summarize(self) -> None:
        with self._lock:
            warnings = self._warnings
            self._warnings = {}
            self._summarized_at = self._clock.wall()
        for (msg, _), warning in warnings.items():
            if warning.omitted_count:
                fields = warning.last_omitted | {"repeated": warning.omitted_count}
                self._write(Level.WARN, warning.caller, msg, fields)

    def _emit(
        self, level: Level, msg: str, fields: dict[str, Any], source: Hashable = None
    ) -> bool:
        if level < self.level or not self.sinks:
            return False
        self.summarize_if_due()
        caller = _caller(_CALLER_DEPTH)
        if level is Level.WARN and self.level > Level.DEBUG:
            with self._lock:
                if (msg, source) not in self._warnings and len(self._warnings) >= SOURCES_MAX:
                    source = None
                warning = self._warnings.setdefault((msg, source), _Warning(caller))
                if not warning.admit(fields):
                    return False
        if level >= Level.ERROR:
            fields["stacktrace"] = _stack(_CALLER_DEPTH)
        self._write(level, caller, msg, fields)
        return True

    def _write(self, level: Level, caller: str, msg: str, fields: dict[str, Any]) -> None:
        named: dict[str, Any] = {}
        for keyword, value in fields.items():
            name = _field_name(keyword)
            named[name] = value
            is_id = name.endswith("-id") or name in ID_FIELDS
            if is_id and isinstance(value, str) and value in self.member_names:
                named[f"{name.removesuffix('-id')}-name"] = self.member_names[value]
        line = self._line(level, timestamp(self._clock.wall()), caller, msg, named)
        for sink in self.sinks:
            sink.write(line, level)


def _field_name(name: str) -> str:
    """Convert a keyword argument's name to a log field name: `_` becomes `-`, `__` becomes `_`."""
    return name.replace("__", "\0").replace("_", "-").replace("\0", "_")


@dataclass(slots=True)
class _Warning:
    """The occurrences of one message since the last summary."""

    caller: str
    written: list[dict[str, Any]] = field(default_factory=list)
    last_omitted: dict[str, Any] = field(default_factory=dict)
    omitted_count: int = 0

    def admit(self, fields: dict[str, Any]) -> bool:
        """Count one occurrence of the warning. Return False if the warning has been logged too
        often, so that this occurrence must be omitted."""
        if len(self.written) < WARNINGS_MAX and self.written.count(fields) < EQUAL_WARNINGS_MAX:
            self.written.append(fields)
            return True
        self.last_omitted = fields
        self.omitted_count += 1
        return False


def timestamp(wall_seconds: float) -> str:
    return utc(wall_seconds).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def seconds_of(text: str) -> float:
    """Parse the timestamp of a Keydeck or etcd log line into Unix seconds. Raises ValueError."""
    return datetime.fromisoformat(text).timestamp()


def _caller(depth: int) -> str:
    frame = sys._getframe(depth)
    return _file_and_line(frame, frame.f_lineno)


def _stack(depth: int) -> str:
    """Format the stack of the current exception or log call, innermost first as in Go."""
    error = sys.exception()
    if error is None:
        calls = list(traceback.walk_stack(sys._getframe(depth)))
    else:
        calls = list(traceback.walk_tb(error.__traceback__))[::-1]
    return "\n".join(
        f"{frame.f_code.co_qualname}\n\t{_file_and_line(frame, line)}" for frame, line in calls
    )


def _file_and_line(frame: FrameType, line: int) -> str:
    path = frame.f_code.co_filename
    if path.startswith(PACKAGE_DIRECTORY):
        path = path[len(PACKAGE_DIRECTORY) :]
    else:
        path = os.sep.join(path.split(os.sep)[-2:])
    return f"{path}:{line}"


def is_journal(descriptor: int) -> bool:
    """Whether systemd has connected this file descriptor to its journal."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def write_all(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another process has made the pipe or terminal non-blocking
            select.select([], [descriptor], [])


class StreamSink:
    """Writes log lines to standard output or standard error."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._is_journal = is_journal(descriptor)

    def write(self, lines: str, level: Level) -> None:
        data = lines.encode("utf-8", "backslashreplace")
        # Start each line with its priority. journald reads this prefix and removes it.
        if self._is_journal:
            prefix = b"<%d>" % SYSLOG_PRIORITIES[level]
            data = b"".join(prefix + line for line in data.splitlines(keepends=True))
        write_all(self._descriptor, data)

    def close(self) -> None:
        """Does nothing, because the process still needs standard output and standard error."""


class JournalSink:
    """Writes log lines to systemd's journal."""

    ADDRESS = "/run/systemd/journal/socket"

    def __init__(self, address: str = ADDRESS) -> None:
        self._address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def write(self, lines: str, level: Level) -> None:
        fields = b"PRIORITY=%d\nSYSLOG_IDENTIFIER=etcd\n" % SYSLOG_PRIORITIES[level]
        for message in lines.encode("utf-8", "backslashreplace").splitlines():
            length = len(message).to_bytes(8, "little")
            self._socket.sendto(fields + b"MESSAGE\n" + length + message + b"\n", self._address)

    def close(self) -> None:
        self._socket.close()


NULL_LOGGER = Logger(())
