"""A blocked log output doesn't block the program that logs."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvserver.client import Client
from kvserver.observability import log_queue
from kvserver.observability.log_queue import DROPPED, QUEUED_CHARACTERS_MAX, QueuedSink
from kvserver.observability.logs import JournalSink, Level, Logger, StreamSink, json_line
from kvserver.testing.ports import free_port
from tests.support.members.servers import KEYDECK_COMMAND, wait_until

pytestmark = pytest.mark.integration


class GatedSink:
    """An output that blocks until `gate` is set, and fails while `error` is set."""

    def __init__(self, is_open: bool = False) -> None:
        self.gate = threading.Event()
        self.error: OSError | None = None
        self.records: list[dict] = []
        if is_open:
            self.gate.set()

    def write(self, lines: str, level: Level) -> None:
        self.gate.wait()
        if self.error:
            raise self.error
        records = [json.loads(line) for line in lines.splitlines()]
        assert {record["level"] for record in records} == {level.name.lower()}
        self.records += records

    def close(self) -> None:
        pass


def logger(*sinks) -> Logger:
    return Logger(tuple(QueuedSink(sink, json_line) for sink in sinks))


@pytest.fixture(autouse=True)
def patient_close(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_queue, "CLOSE_SECONDS", 60)


def test_blocked_output_gets_the_newest_lines_and_the_number_of_the_others() -> None:
    output = GatedSink()
    log = logger(output)
    for number in range(6000):
        log.info("line", number=number, padding="x" * 1000)
    log.fatal("the member stops")
    dropped = log_queue.dropped_count(log)
    output.gate.set()
    log.close()
    numbers = [record["number"] for record in output.records if record["msg"] == "line"]
    assert numbers == sorted(numbers) and numbers[-1] == 5999
    assert len(numbers) * 1000 <= QUEUED_CHARACTERS_MAX + log_queue.BATCH_CHARACTERS_MAX
    reported = sum(record["count"] for record in output.records if record["msg"] == DROPPED)
    assert reported == dropped == 6000 - len(numbers)
    assert output.records[-1]["msg"] == "the member stops"


def test_fatal_error_reaches_the_working_output_next_to_a_blocked_one(monkeypatch) -> None:
    monkeypatch.setattr(log_queue, "CLOSE_SECONDS", 0.01)
    blocked, working = GatedSink(), GatedSink(is_open=True)
    log = logger(blocked, working)
    log.fatal("the member stops")
    log.close()
    wait_until(lambda: working.records, 60, "the line")
    assert [record["msg"] for record in working.records] == ["the member stops"]
    blocked.gate.set()


def test_lines_that_failed_are_reported_when_the_output_works_again() -> None:
    output = GatedSink(is_open=True)
    output.error = OSError("No space left on device")
    log = logger(output)
    log.info("lost")
    wait_until(lambda: log_queue.dropped_count(log), 60, "the failure")
    output.error = None
    log.info("written")
    log.close()
    assert [(r["msg"], r.get("count")) for r in output.records] == [(DROPPED, 1), ("written", None)]


def test_non_blocking_pipe_gets_whole_lines() -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    log = logger(StreamSink(writing))
    for number in range(200):
        log.info("line", number=number, padding="x" * 1000)
    with open(reading) as pipe:
        assert [json.loads(next(pipe))["number"] for _ in range(200)] == list(range(200))
    log.close()
    os.close(writing)


def test_journal_that_stops_reading_gets_one_entry_for_each_line(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind(str(tmp_path / "journal"))
        log = logger(JournalSink(str(tmp_path / "journal")))
        for number in range(2000):  # more than the socket's queue holds
            log.info("line", number=number)
        for number in range(2000):
            assert journal.recv(1000).endswith(b'"number":%d}\n' % number)
        log.close()


@pytest.mark.parametrize("output", ["stderr", "file"])
def test_member_with_a_blocked_log_serves_and_stops(tmp_path: Path, output: str) -> None:
    pipe = tmp_path / "log"
    os.mkfifo(pipe)
    url = f"http://127.0.0.1:{free_port()}"
    with ExitStack() as stack:
        filler = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
        stack.callback(os.close, filler)
        with suppress(BlockingIOError):
            while True:
                os.write(filler, b"x" * 4096)
        flags = [
            f"--data-dir={tmp_path / 'data'}",
            f"--listen-client-urls={url}",
            f"--advertise-client-urls={url}",
            f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
            f"--log-outputs={pipe if output == 'file' else output}",
        ]
        stderr = stack.enter_context(open(pipe, "wb"))
        member = stack.enter_context(subprocess.Popen([*KEYDECK_COMMAND, *flags], stderr=stderr))
        stack.callback(member.kill)

        def metrics() -> bytes | None:
            with suppress(OSError), urlopen(f"{url}/metrics", timeout=5) as response:
                return response.read()

        wait_until(metrics, 60, "the member's start")
        with Client(url) as client:
            client.compact(client.put("key", "value").header.revision)
            assert client.range("key").count == 1
        assert b"keydeck_log_lines_dropped_total 0" in metrics()
        member.terminate()
        member.wait(60)
