"""Watches whose clients stop reading until their revision has been compacted.

Half of the rounds begin with them, before any fault. A member sends a watch as much as its queue
and the client's flow-control window admit, and reads the rest from its store later. If that has
been compacted meanwhile, the watch must be cancelled (spec/watch.md D3), not continued with a gap.
"""

from __future__ import annotations

import queue
from collections.abc import Sequence
from typing import Any

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.chaos.cluster import ChaosMember
from tests.support.members.clusters import retry_during_elections

KEY = b"slow"
VALUE = bytes(100_000)
PUTS = 8
"""The number of puts. They exceed a watch's queue (`stream_high_water_bytes`) plus one flow-control
window."""
CALL_SECONDS_MAX = 30.0
FIXED_WINDOW = (("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1))


class SlowWatch:
    """A watch of `KEY` on one member. Its client reads no events until `finish` is called."""

    def __init__(self, member: ChaosMember) -> None:
        self._member = member
        self._requests: queue.SimpleQueue[rpc.WatchRequest | None] = queue.SimpleQueue()
        self._requests.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY)))
        self._channel = grpc.insecure_channel(member.process.endpoint, options=FIXED_WINDOW)
        watch = services.WatchStub(self._channel).Watch
        self._stream: Any = watch(iter(self._requests.get, None), timeout=CALL_SECONDS_MAX)

    def wait_created(self) -> None:
        next(self._stream)

    def finish(self, compacted: int) -> list[str]:
        """Read up to the last put or the cancellation; returns the violations."""
        versions: list[int] = []
        for response in self._stream:
            versions.extend(event.kv.version for event in response.events)
            if response.canceled or (versions and versions[-1] >= PUTS):
                break
        if versions == list(range(1, len(versions) + 1)):
            return []
        return [
            f"a slow watch on {self._member.label} continued past the compaction at revision "
            f"{compacted}: of versions 1 to {PUTS} of its key it was sent {versions}"
        ]

    def close(self) -> None:
        self._requests.put(None)
        self._stream.cancel()
        self._channel.close()


def overtake_slow_watches(members: Sequence[ChaosMember]) -> list[str]:
    """Compact past a slow watch on each member, and return the violations."""
    watches = [SlowWatch(member) for member in members]
    try:
        for watch in watches:
            watch.wait_created()
        revision = max(members[0].put(KEY, VALUE) for _ in range(PUTS))
        retry_during_elections(lambda: _compact(members[0], revision))
        for member in members:
            member.get(KEY)  # linearizable: the compaction has been applied there too
        return [fault for watch in watches for fault in watch.finish(revision)]
    finally:
        for watch in watches:
            watch.close()
        request = rpc.DeleteRangeRequest(key=KEY)
        retry_during_elections(lambda: members[0].kv.DeleteRange(request, timeout=CALL_SECONDS_MAX))


def _compact(member: ChaosMember, revision: int) -> None:
    try:
        member.kv.Compact(rpc.CompactionRequest(revision=revision), timeout=CALL_SECONDS_MAX)
    except grpc.RpcError as error:
        if error.code() is not grpc.StatusCode.OUT_OF_RANGE:  # an earlier attempt succeeded
            raise
