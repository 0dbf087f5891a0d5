"""Watches that resume on another member where they left off; checked by `watch_checks`."""

from __future__ import annotations

import queue
import random
import threading
from collections.abc import Iterator
from typing import Any

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.chaos.cluster import ChaosCluster
from tests.support.chaos.load import Caller, CallHistory
from tests.support.models.watch_checks import StreamLog, Truth, WatcherLog, check_resumed

STREAM_SECONDS_MAX = 4.0
"""The maximum time that a watch stays on one member before it resumes on another."""
PROGRESS_SECONDS = 0.2
PAUSE_SECONDS = 0.05


class ResumingWatch(threading.Thread):
    """A watch that moves between members. Each stream resumes where the previous one ended."""

    def __init__(
        self,
        caller: Caller,
        wanted: rpc.WatchCreateRequest,
        stopping: threading.Event,
    ) -> None:
        super().__init__(name=caller.name, daemon=True)
        self.parts: list[WatcherLog] = []
        self.faults: list[str] = []
        self.served_by: list[str] = []
        self._caller = caller
        self._wanted = wanted
        self._stopping = stopping
        self._first_revision = int(wanted.start_revision)

    @property
    def seen(self) -> int:
        """The revision up to which the watch has received all events."""
        shown = [max(part.last_revision, part.bookmark) for part in self.parts]
        # A stream that has only been created hasn't received any events.
        return max([self._first_revision - 1, *shown])

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                self._once()
                self._stopping.wait(PAUSE_SECONDS)
        finally:
            self._caller.close()

    def _once(self) -> None:
        request = rpc.WatchCreateRequest()
        request.CopyFrom(self._wanted)
        request.start_revision = self.seen + 1
        log = StreamLog()
        log.add_request(request)
        known = len(self.parts)
        ended = threading.Event()
        seconds = STREAM_SECONDS_MAX * self._caller.rng.uniform(0.2, 1)
        stub, member = services.WatchStub(self._caller.channel()), self._caller.member
        if member.is_etcd:
            # Before 3.5.8, etcd may answer a progress request with a revision whose events it has
            # not sent yet, so none is sent to it (spec/watch.md W11).
            ended.set()
        stream: Any = stub.Watch(self._requests(request, ended), timeout=seconds)
        try:
            for response in stream:
                log.add(response)
                self.parts[known:] = log.watchers
                if self._stopping.is_set():
                    break
        except grpc.RpcError:
            pass
        finally:
            ended.set()
            stream.cancel()
        self._caller.move_on()
        self.served_by.extend(f"{member.label} from {request.start_revision}" for _ in log.watchers)
        self.faults.extend(log.faults)
        self.faults.extend(f"refused: {reason}" for reason in log.refusals)

    def _requests(
        self, request: rpc.WatchCreateRequest, ended: threading.Event
    ) -> Iterator[rpc.WatchRequest]:
        """Yield the create request, then progress requests so that idle watches advance. Runs in a
        gRPC thread."""
        yield rpc.WatchRequest(create_request=request)
        while not ended.wait(PROGRESS_SECONDS):
            yield rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())

    def check(self, truth: Truth, last: int) -> list[str]:
        if not self.parts:
            return [*self.faults, f"{self.name} was never served"]
        faults = [*self.faults, *check_resumed(self.parts, truth, last)]
        return [f"{fault}; served by {', '.join(self.served_by)}" for fault in faults]


def start_watches(
    cluster: ChaosCluster, history: CallHistory, seed: int, first: int, stopping: threading.Event
) -> list[ResumingWatch]:
    """Start three watches at revision `first`: on all keys, on a range (deletes only) and on one
    key."""
    create = rpc.WatchCreateRequest
    wanted = [
        create(key=b"\0", range_end=b"\0", prev_kv=True, start_revision=first),
        create(key=b"k", range_end=b"k06", start_revision=first, filters=[create.NOPUT]),
        create(key=b"k03", prev_kv=True, start_revision=first, progress_notify=True),
    ]
    watches = []
    for number, request in enumerate(wanted):
        rng = random.Random(seed * 100 + 50 + number)
        caller = Caller(f"w{number}.{seed}", cluster, history, rng)
        watches.append(ResumingWatch(caller, request, stopping))
        watches[-1].start()
    return watches


def read_log(channel: grpc.Channel, first: int, last: int, seconds: float) -> WatcherLog:
    """Read all events from revision `first` to `last` from one member. Raises grpc.RpcError."""
    request = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True, start_revision=first)
    log = StreamLog()
    log.add_request(request)
    requests: queue.SimpleQueue[rpc.WatchRequest | None] = queue.SimpleQueue()
    requests.put(rpc.WatchRequest(create_request=request))
    stream: Any = services.WatchStub(channel).Watch(iter(requests.get, None), timeout=seconds)
    try:
        for response in stream:
            log.add(response)
            if log.watchers and log.watchers[0].last_revision >= last:
                break
    finally:
        requests.put(None)
        stream.cancel()
    watcher = log.watchers[0]
    # A lease may have expired since.
    watcher.events = [event for event in watcher.events if event.kv.mod_revision <= last]
    watcher.last_revision = min(watcher.last_revision, last)
    return watcher
