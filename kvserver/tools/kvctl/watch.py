"""`kvctl watch`: prints changes as they happen, and can run a program for each change.

With `--interactive`, it reads `watch` commands from standard input, and runs each watch in a
separate thread (spec/tools.md §2.1).
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence

import click

from kvserver.client import CallFailed
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch
from kvserver.client.waiting import SECONDS_MAX
from kvserver.client.watch_stream import COMPACTED
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_INPUT,
    EXIT_INTERRUPTED,
    INTEGER,
    CommandFailed,
    Switch,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.fields import watch_fields
from kvserver.tools.cli.output import Output
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    ctl_command,
    failure_text,
    print_advice,
)
from kvserver.tools.kvctl.keys import key_range, kv_lines, split_words
from kvserver.tools.kvctl.machine_defaults import caller_environment

BAD_ARGUMENT_COUNT = "bad number of arguments"
COMPACTED_MESSAGE = f"etcdserver: mvcc: {COMPACTED}"
KEY_VARIABLE = "ETCDCTL_WATCH_KEY"
END_VARIABLE = "ETCDCTL_WATCH_RANGE_END"


@ctl_command(
    "watch",
    arguments="[<key> [<range_end>]] [-- <program> <argument>...]",
    count_error=BAD_ARGUMENT_COUNT,
    help="Print changes as they happen. A program after `--` runs for each event; the variables "
    "ETCD_WATCH_EVENT_TYPE, _KEY, _VALUE and _REVISION describe it.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@click.option("--rev", type=INTEGER, default=0, help="begin with this revision")
@Switch.option("--prev-kv", help="also print the previous key and value")
@Switch.option(
    "--progress-notify", help="print the server's revision periodically while there are no events"
)
@Switch.option(
    "--interactive", "-i", help="read `watch …` and `progress` lines from standard input"
)
def watch(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    program: tuple[str, ...],
    prefix: bool,
    rev: int,
    prev_kv: bool,
    progress_notify: bool,
    interactive: bool,
) -> None:
    settings.command_timeout = SECONDS_MAX
    environment_range = _range_of_environment()
    if interactive:
        if arguments or program:
            bad_arguments("with --interactive, give the key and the program in a `watch` line")
        _run_interactively(Connection(settings, warns_if_unreachable=True), environment_range)
    if arguments and environment_range:
        bad_arguments(f"{BAD_ARGUMENT_COUNT} (found conflicting environment key)")
    request = watch_request([*environment_range, *arguments], is_prefix=prefix, has_prev_kv=prev_kv)
    printer = EventPrinter(
        Connection(settings, warns_if_unreachable=True), program, prints_progress=progress_notify
    )
    printer.print_events(request, rev)
    raise CommandFailed("watch is canceled by the server", EXIT_INTERRUPTED)


def _range_of_environment() -> list[str]:
    key = os.environ.get(KEY_VARIABLE, "")
    end = os.environ.get(END_VARIABLE, "")
    if end and not key:
        bad_arguments(f"{KEY_VARIABLE} is empty but got {END_VARIABLE}={quoted(end)}")
    return [text for text in (key, end) if text]


def watch_request(
    arguments: Sequence[str], *, is_prefix: bool, has_prev_kv: bool
) -> rpc_pb2.WatchCreateRequest:
    """Build a watch request. Raises CommandFailed for a wrong number of arguments."""
    if not 1 <= len(arguments) <= 2:
        bad_arguments(BAD_ARGUMENT_COUNT)
    if is_prefix and len(arguments) > 1:
        bad_arguments("`range_end` and `--prefix` are mutually exclusive")
    key, range_end = key_range(arguments, is_prefix=is_prefix)
    return rpc_pb2.WatchCreateRequest(key=key, range_end=range_end, prev_kv=has_prev_kv)


def _run_interactively(connection: Connection, environment_range: Sequence[str]) -> None:
    """Read `watch` commands from standard input and run the watches until the input ends."""
    printers: list[EventPrinter] = []
    for line in sys.stdin:
        words = split_words(line)
        if not words:
            print(f"Invalid command: {line} (watch and progress supported)", file=sys.stderr)
        elif words == ["progress"]:
            for printer in printers:
                printer.request_progress()
        elif words[0] != "watch":
            print(f"Invalid command {line.rstrip()} (only support watch)", file=sys.stderr)
        else:
            try:
                printers.append(_start_watch(connection, words[1:], environment_range))
            except (CommandFailed, click.UsageError) as error:
                print(f"Invalid command {line.rstrip()} ({error})", file=sys.stderr)
    raise CommandFailed("error reading watch request line: EOF", EXIT_BAD_INPUT)


def _start_watch(
    connection: Connection, words: list[str], environment_range: Sequence[str]
) -> EventPrinter:
    with watch.make_context("watch", words, obj=CtlSettings(), help_option_names=[]) as context:
        options = context.params
    request = watch_request(
        [*environment_range, *options["arguments"]],
        is_prefix=options["prefix"],
        has_prev_kv=options["prev_kv"],
    )
    printer = EventPrinter(connection, options["program"], prints_progress=True)
    threading.Thread(
        target=printer.print_events, args=(request, options["rev"]), daemon=True
    ).start()
    return printer


class EventPrinter:
    """Prints the events of one watch, and runs the user's program (after `--`) for each event."""

    def __init__(
        self, connection: Connection, program: Sequence[str], *, prints_progress: bool
    ) -> None:
        self._connection = connection
        self._program = list(program)
        self._prints_progress = prints_progress
        self._watch: ResumableWatch | None = None

    def request_progress(self) -> None:
        if self._watch is not None:
            self._watch.request_progress()

    def print_events(self, request: rpc_pb2.WatchCreateRequest, revision: int) -> None:
        """Print events until the server cancels the watch, then print the reason."""
        if revision < 0:
            _print_cancel_reason(COMPACTED_MESSAGE)
            return
        output = self._connection.output
        start = revision
        if not start:
            # The limit tells the member that this isn't a probe, so it logs a denial.
            counted = self._connection.client.range(
                request.key or b"\0", request.range_end, count_only=True, limit=1
            )
            start = counted.header.revision + 1
        # A member reports no progress while a watch waits for its first revision (spec/watch.md
        # W11). To get progress, start at the current revision and skip that revision's events.
        first = start - 1 if self._prints_progress and not revision else start
        resumable = self._watch = ResumableWatch(
            self._connection.client.transport, request, start=first
        )
        try:
            for item in resumable:
                if isinstance(item, Events):
                    events = [event for event in item.events if event.kv.mod_revision >= start]
                    if events:
                        _print_response(output, item.header, events)
                        self._run_program(Events(events, item.header))
                elif isinstance(item, Gap):
                    _print_cancel_reason(COMPACTED_MESSAGE)
                    _print_response(output, item.header, [], compact_revision=item.last)
                    return
                elif isinstance(item, Progress) and item.is_notification and self._prints_progress:
                    print(f"progress notify: {item.revision - 1}", flush=True)
        except CallFailed as failure:
            _print_cancel_reason(failure_text(failure))
            print_advice(failure_text(failure))
        finally:
            resumable.close()

    def _run_program(self, item: Events) -> None:
        if not self._program:
            return
        for event in item.events:
            environment = {
                "ETCD_WATCH_REVISION": str(item.header.revision),
                "ETCD_WATCH_EVENT_TYPE": quoted(kv_pb2.Event.EventType.Name(event.type)),
                "ETCD_WATCH_KEY": quoted(event.kv.key),
                "ETCD_WATCH_VALUE": quoted(event.kv.value),
            }
            reason = run_program(self._program, environment)
            if reason:
                shown = " ".join(map(quoted, self._program))
                print(f"command [{shown}] error ({reason})", file=sys.stderr, flush=True)
                os._exit(1)  # unlike sys.exit, this works in any thread


def run_program(program: Sequence[str], environment: dict[str, str]) -> str:
    """Run a program and wait for it to end. Return an error message, or "" on success. The program
    gets the file descriptors that kvctl inherited, except for stdin."""
    try:
        code = subprocess.run(
            program,
            stdin=subprocess.DEVNULL,
            env=caller_environment() | environment,
            close_fds=False,
            check=False,
        ).returncode
    except OSError as error:
        return f'exec: "{program[0]}": {os_reason(error)}'
    if code < 0:
        return f"signal: {signal.strsignal(-code)}".lower()
    return f"exit status {code}" if code else ""


def _print_cancel_reason(reason: str) -> None:
    print(f"watch was canceled ({reason})", file=sys.stderr, flush=True)


def _print_response(
    output: Output,
    header: rpc_pb2.ResponseHeader,
    events: list[kv_pb2.Event],
    compact_revision: int = 0,
) -> None:
    """Print a watch response. A `compact_revision` means that the watch was cancelled."""
    response = rpc_pb2.WatchResponse(
        header=header,
        events=events,
        canceled=compact_revision > 0,
        compact_revision=compact_revision,
    )
    data = {
        "Header": header,
        "Events": events or None,
        "CompactRevision": compact_revision,
        "Canceled": response.canceled,
        "Created": False,
        "CancelReason": "",
    }
    fields = watch_fields(header, events, output.is_hex)
    output.show(event_lines(events, output.is_hex), response, data=data, fields=fields)


def event_lines(events: list[kv_pb2.Event], is_hex: bool) -> Iterator[str | bytes]:
    for event in events:
        yield kv_pb2.Event.EventType.Name(event.type)
        if event.HasField("prev_kv"):
            yield from kv_lines([event.prev_kv], is_hex)
        yield from kv_lines([event.kv], is_hex)
