"""Benchmarks of how long clients wait: for watch events, for locks, and during long operations."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from timeit import timeit

from bench import requests
from bench.channel import Channel, run_for, run_until
from bench.load import ConnectionGroup, percentile
from bench.measures import Run, Sample, WrongResult, write_large
from bench.streams import WATCH
from bench.targets import CALL_SECONDS_MAX, PASSWORD, USER, Target, sign_in
from kvserver.proto import lock_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.rpc_pb2_grpc import AuthStub

LOCK, UNLOCK = "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
WATCHED_KEY = b"/bench/delayed"
WRITE_PAUSE_SECONDS = 0.01
AFTER_OPERATION_SECONDS = 4.0


@contextmanager
def connected(members: Sequence[Target]) -> Iterator[list[Channel]]:
    """Open a channel to each member until the block ends."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Channel(member.address))) for member in members]


def watch_delays(count: int, channels: Sequence[Channel]) -> list[float]:
    """Send `count` puts on the first channel, and return the delay of each event on the second."""
    writer, watcher = channels[:2]
    responses: list[bytes] = []
    create = rpc.WatchCreateRequest(key=WATCHED_KEY)
    watcher.call(WATCH, rpc.WatchRequest(create_request=create), responses.append)
    run_until(channels, lambda: responses)
    delays = []
    for number in range(count):
        responses.clear()
        run_for(channels, WRITE_PAUSE_SECONDS)
        put = rpc.PutRequest(key=WATCHED_KEY, value=b"%256d" % number)
        began = time.perf_counter()
        writer.call(requests.PUT, put)
        run_until(channels, lambda: responses)
        delays.append(time.perf_counter() - began)
        if [e.kv.value for e in rpc.WatchResponse.FromString(responses[0]).events] != [put.value]:
            raise WrongResult(f"put {number} wasn't followed by its event")
    return delays


def watch_during_large_responses(run: Run, target: Target) -> Sample:
    """Measure the delay of watch events while 10 connections read responses of 5 MB. The watcher
    first uses a separate connection, then shares one with a reader."""
    request = write_large(target, 500)

    def read(channel: Channel) -> None:
        channel.call(requests.RANGE, request, on_end=partial(read, channel))

    values = {}
    for name, count in (("other", 12), ("same", 11)):
        with connected([target] * count) as channels:
            for channel in channels[-10:]:
                read(channel)
            delays = watch_delays(run.scale.watch_puts, channels)
        values[f"watch delay p50, 5 MB responses on {name} connection"] = percentile(delays, 0.5)
    return Sample(values)


def lock_handovers(count: int, members: Sequence[Target]) -> float:
    """Measure how often per second one lock changes its holder. One client per member locks and
    unlocks without a pause, about `count` times in total."""
    grant = rpc.LeaseGrantRequest(TTL=600)
    leases = [member.lease.LeaseGrant(grant, timeout=30).ID for member in members]
    rounds = count // len(members)
    unlocked: list[int] = []

    def lock(channel: Channel, lease: int, left: int) -> None:
        def on_locked(body: bytes) -> None:
            key = lock_pb2.LockResponse.FromString(body).key
            channel.call(UNLOCK, lock_pb2.UnlockRequest(key=key), on_end=on_unlocked)

        def on_unlocked() -> None:
            unlocked.append(lease)
            if left > 1:
                lock(channel, lease, left - 1)

        channel.call(LOCK, lock_pb2.LockRequest(name=b"/bench/lock", lease=lease), on_locked)

    before = members[0].revision()
    with connected(members) as channels:
        began = time.perf_counter()
        for channel, lease in zip(channels, leases, strict=True):
            lock(channel, lease, rounds)
        run_until(channels, lambda: len(unlocked) == rounds * len(members))
        seconds = time.perf_counter() - began
    if members[0].revision() != before + 2 * len(unlocked):
        raise WrongResult("not every handover has created and deleted one key")
    return len(unlocked) / seconds


def long_operations(run: Run, target: Target) -> Sample:
    """Measure operations on very many keys, and the slowest get and put during each. The "no
    operation" rows show the outliers that the machine and its disk cause."""
    lease = target.lease.LeaseGrant(rpc.LeaseGrantRequest(TTL=600), timeout=30).ID
    with ConnectionGroup(target.address, requests.PUT, 100) as group:
        for prefix, lease_id in ((b"/bench/d/r/", 0), (b"/bench/d/l/", lease)):
            field = rpc.PutRequest(lease=lease_id).SerializeToString()
            bodies = requests.put_bodies(0, run.scale.deleted_keys, prefix)
            group.prepare([body + field for body in bodies])
            group.run(10)
    delete = rpc.DeleteRangeRequest(key=b"/bench/d/r/", range_end=b"/bench/d/r0")
    revoke = rpc.LeaseRevokeRequest(ID=lease)
    time.sleep(AFTER_OPERATION_SECONDS)  # the load is flushed
    values = {
        **_timed(target, "no operation", partial(time.sleep, AFTER_OPERATION_SECONDS)),
        **_timed(target, "DeleteRange", lambda: target.kv.DeleteRange(delete, CALL_SECONDS_MAX)),
        **_timed(target, "LeaseRevoke", lambda: target.lease.LeaseRevoke(revoke, CALL_SECONDS_MAX)),
        **_timed(target, "Compact", lambda: target.compact(target.revision())),
    }
    del values["no operation, duration"]
    left = rpc.RangeRequest(key=b"/bench/d/", range_end=b"/bench/d0", count_only=True)
    if target.kv.Range(left, timeout=30).count:
        raise WrongResult(f"{target.label}: not all keys were deleted")
    if not target.token:
        sign_in(target)
    auth, login = AuthStub(target.channel), rpc.AuthenticateRequest(name=USER, password=PASSWORD)
    values |= _timed(target, "10 logins", lambda: [auth.Authenticate(login, 60) for _ in range(10)])
    return Sample(values)


def _timed(target: Target, name: str, operation: Callable[[], object]) -> dict[str, float]:
    """Time an operation and the slowest concurrent get and put. Gets and puts continue after its
    response, because a server may defer work."""
    calls = {
        "get": (requests.RANGE, rpc.RangeRequest(key=WATCHED_KEY)),
        "put": (requests.PUT, rpc.PutRequest(key=WATCHED_KEY)),
    }
    longest = dict.fromkeys(calls, 0.0)
    sent: dict[str, float] = {}

    def on_end(kind: str) -> None:
        longest[kind] = max(longest[kind], time.perf_counter() - sent.pop(kind))

    with connected([target]) as channels, ThreadPoolExecutor(1) as thread:
        duration = thread.submit(timeit, operation, number=1)
        end = thread.submit(time.sleep, AFTER_OPERATION_SECONDS)
        while not end.done():
            for kind in calls.keys() - sent.keys():
                sent[kind] = time.perf_counter()
                channels[0].call(*calls[kind], on_end=partial(on_end, kind))
            run_for(channels, 0.002)
        run_until(channels, lambda: not sent)
    slowest = {f"{name}, slowest {kind} meanwhile": seconds for kind, seconds in longest.items()}
    return {f"{name}, duration": duration.result(), **slowest}
