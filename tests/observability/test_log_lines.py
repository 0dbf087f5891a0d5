"""The format of log lines and their sinks (spec/config.md §6)."""

from __future__ import annotations

import json
import os
import socket
from pathlib import Path

import pytest

from kvserver.observability.log_queue import QueuedSink
from kvserver.observability.logs import (
    LEVELS,
    SOURCES_MAX,
    SUMMARY_SECONDS,
    WARNINGS_MAX,
    JournalSink,
    Level,
    Logger,
    StreamSink,
    console_line,
    json_line,
    timestamp,
)
from tests.observability.clocks import NOON, FixedClock


class Lines(list[str]):
    def write(self, line: str, level: int) -> None:
        self.append(line)

    def close(self) -> None:
        self.append("closed")


def test_log_line_is_a_json_object_with_etcds_fields() -> None:
    lines = Lines()
    log = Logger((lines,), clock=FixedClock(NOON))
    log.info("saved snapshot", snapshot_index=5, path=b"\xff", nodes={2, 1})
    (line,) = lines
    assert line.endswith("\n")
    found = json.loads(line)
    assert list(found) == ["level", "ts", "caller", "msg", "snapshot-index", "path", "nodes"]
    assert found["level"] == "info"
    assert found["ts"] == "2026-01-02T12:04:05.123456Z" == timestamp(NOON)
    assert found["caller"].startswith("observability/test_log_lines.py:")
    assert (found["snapshot-index"], found["path"], found["nodes"]) == (5, "\\xff", [1, 2])


def test_errors_are_logged_with_a_stack_trace() -> None:
    lines = Lines()
    log = Logger((lines,))

    def fail() -> None:
        raise OSError

    log.warn("warning")
    log.error("no exception")
    try:
        fail()
    except OSError:
        log.fatal("exception")
    warning, plain, handled = map(json.loads, lines)
    assert "stacktrace" not in warning
    here = "test_errors_are_logged_with_a_stack_trace"
    assert plain["stacktrace"].startswith(f"{here}\n\tobservability/test_log_lines.py:")
    assert handled["stacktrace"].startswith(f"{here}.<locals>.fail\n\t")


def test_line_breaks_in_log_messages_are_escaped() -> None:
    assert json_line(Level.WARN, "t", "c", "a\nb", {}).count("\n") == 1
    assert console_line(Level.WARN, "t", "c", "a\nb", {"k": "x\ny"}).count("\n") == 1


def test_console_format_separates_fields_by_tabs() -> None:
    assert console_line(Level.ERROR, "ts", "a/b.py:1", "msg", {"k": 1}) == (
        'ts\terror\ta/b.py:1\tmsg\t{"k": 1}\n'
    )
    assert console_line(Level.ERROR, "ts", "c", "msg", {}) == "ts\terror\tc\tmsg\n"


def test_messages_below_the_configured_log_level_are_dropped() -> None:
    lines = Lines()
    log = Logger((lines,), Level.WARN)
    log.debug("d")
    log.info("i")
    log.warn("w")
    log.error("e")
    log.fatal("f")
    assert [json.loads(line)["level"] for line in lines] == ["warn", "error", "fatal"]
    assert set(LEVELS) == {"debug", "info", "warn", "error", "panic", "fatal"}


def test_sources_have_separate_limits_until_there_are_too_many() -> None:
    lines = Lines()
    log = Logger((lines,), clock=FixedClock(NOON))
    for source in range(10 * SOURCES_MAX):
        for number in range(20):
            log.warn_from(source, "denied", client=source, number=number)
    written_count = len(lines)
    assert written_count == (SOURCES_MAX + 1) * WARNINGS_MAX
    log.close()
    summaries = [json.loads(line) for line in lines if "repeated" in line]
    assert [line["client"] for line in summaries[:-1]] == list(range(SOURCES_MAX))
    omitted_count = sum(line["repeated"] for line in summaries)
    assert omitted_count + written_count == 10 * SOURCES_MAX * 20


def test_repeated_warnings_are_summarized() -> None:
    lines, clock = Lines(), FixedClock(NOON)
    log = Logger((lines,), clock=clock)
    for number in range(200):
        log.warn("equal", peer="a")
        log.warn("different", number=number)
        log.info("added a user")
    log.warn("equal", peer="b")
    assert len(lines) == 3 + 10 + 200 + 1

    clock.now += SUMMARY_SECONDS
    log.summarize_if_due()
    log.warn("equal", peer="a")
    equal, different, again = map(json.loads, lines[214:])
    assert (equal["peer"], equal["repeated"]) == ("a", 197)
    assert (different["number"], different["repeated"]) == (199, 190)
    assert "repeated" not in again


def test_log_lines_are_not_buffered() -> None:
    reading, writing = os.pipe()
    Logger((StreamSink(writing),)).info("hello")
    assert json.loads(os.read(reading, 1000))["msg"] == "hello"
    os.close(reading)
    with pytest.raises(BrokenPipeError):  # so that the queue counts the line as dropped
        Logger((StreamSink(writing),)).info("not read")
    os.close(writing)


def test_only_the_stream_to_the_journal_gets_priorities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open(tmp_path / "journal", "wb") as journal, open(tmp_path / "other", "wb") as other:
        found = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
        Logger((StreamSink(journal.fileno()), StreamSink(other.fileno()))).warn("slow")
    assert (tmp_path / "journal").read_text() == "<4>" + (tmp_path / "other").read_text()


def test_journal_sink_writes_log_entries_in_the_systemd_journal_format(tmp_path: Path) -> None:
    address = str(tmp_path / "journal")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind(address)
        sink = JournalSink(address)
        sink.write("line\n", Level.WARN)
        data = journal.recv(1000)
        sink.close()
    assert data.startswith(b"PRIORITY=4\n")
    assert data.endswith(b"MESSAGE\n" + (4).to_bytes(8, "little") + b"line\n")


def test_logging_continues_if_the_systemd_journal_is_missing(tmp_path: Path) -> None:
    sink = QueuedSink(JournalSink(str(tmp_path / "none")), json_line)
    sink.write("line\n", Level.WARN)
    sink.close()
    assert sink.dropped_count == 1


@pytest.mark.parametrize("level", ["debug", "panic"])
def test_log_levels_are_found_by_name(level: str) -> None:
    assert LEVELS[level].name.lower() == level
