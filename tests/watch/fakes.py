"""A fake history and recording sinks for the tests of the hub."""

from __future__ import annotations

from collections import deque
from itertools import islice

from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.observability.watch_times import WatchTimes
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.storage.mvcc.event import Event
from kvserver.watch.encoded_events import History
from kvserver.watch.hub import WatchHub
from kvserver.watch.stream import WatchStream
from kvserver.wire.varint import varint


class FakeHistory:
    """A minimal store: a list of revisions, of which revision 1 is empty."""

    def __init__(self) -> None:
        self.revision = 1
        self.compact_revision = -1
        self.truth: dict[int, list[kv_pb2.Event]] = {}
        self.read_limits: list[int] = []
        self._states: list[dict[bytes, kv_pb2.KeyValue]] = [{}, {}]
        self._events: dict[int, list[Event]] = {}

    def commit(self, *changes: tuple[bytes, bytes | None], lease: int = 0) -> list[Event]:
        """Add one revision of puts (key, value) and deletes (key, None)."""
        before = self._states[self.revision]
        state = dict(before)
        self.revision += 1
        events, truth = [], []
        for sub, (key, value) in enumerate(changes):
            old = state.get(key)
            kv = kv_pb2.KeyValue(key=key, mod_revision=self.revision)
            event = kv_pb2.Event(kv=kv)
            if value is None:
                state.pop(key, None)
                event.type = kv_pb2.Event.DELETE
            else:
                kv.value, kv.lease = value, lease
                kv.version = old.version + 1 if old else 1
                kv.create_revision = old.create_revision if old else self.revision
                state[key] = kv
                event.kv.CopyFrom(kv)
            is_create = value is not None and kv.create_revision == self.revision
            if not is_create and key in before:
                event.prev_kv.CopyFrom(before[key])
            truth.append(event)
            raw = kv.SerializeToString(deterministic=True)
            events.append(Event(key, raw, value is None, is_create, self.revision, sub))
        self._states.append(state)
        self._events[self.revision] = events
        self.truth[self.revision] = truth
        return events

    def keys(self) -> list[bytes]:
        return sorted(self._states[self.revision])

    def compact(self, revision: int) -> None:
        """Compact like the store: keep the records that are live at `revision` or were written at
        it (D5)."""
        assert self.compact_revision < revision <= self.revision
        self.compact_revision = revision

    def events_from(self, main: int, sub: int, last_revision: int, limit: int) -> list[Event]:
        assert main >= self.compact_revision, "compacted history is never asked for"
        assert last_revision <= self.revision
        self.read_limits.append(limit)
        events = (e for r in range(max(main, 2), last_revision + 1) for e in self._events[r])
        return list(islice(events, sub, sub + limit))

    def kv_at(self, key: bytes, revision: int) -> bytes | None:
        assert revision >= self.compact_revision, "compacted history is never asked for"
        kv = self._states[revision].get(key)
        return None if kv is None else kv.SerializeToString(deterministic=True)


def encode_header(revision: int) -> bytes:
    """Encode a response header with cluster 7, member 9, the revision and term 3."""
    body = b"\x08\x07\x10\x09" + (b"\x18" + varint(revision) if revision else b"") + b"\x20\x03"
    return b"\x0a" + varint(len(body)) + body


def new_hub(
    history: History, fragment_bytes: int = 2_097_152, limits: WorkLimits = WORK_LIMITS
) -> WatchHub:
    """A hub that raises the errors which it would log."""

    def report(error: Exception) -> None:
        raise error

    return WatchHub(history, encode_header, fragment_bytes, WatchTimes(lambda: 0.0), report, limits)


class FakeSink:
    """A sink that accepts `room` responses and is then full until `read` is called."""

    def __init__(self, room: int = 1_000_000) -> None:
        self.room = room
        self.batch_bytes_max = 2**30
        self.queue: deque[bytes] = deque()
        self.was_full = False

    @property
    def writable(self) -> bool:
        is_full = len(self.queue) >= self.room
        self.was_full = self.was_full or is_full
        return not is_full

    def admit(self, size: int) -> bool:
        return True

    def send_parts(self, parts: list[bytes]) -> None:
        self.send(b"".join(parts))

    def send_many(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.send(body)

    def send(self, body: bytes) -> None:
        self.queue.append(body)

    def read(self, count: int | None = None) -> list[rpc_pb2.WatchResponse]:
        taken = [self.queue.popleft() for _ in range(min(count or 1 << 30, len(self.queue)))]
        return [rpc_pb2.WatchResponse.FromString(body) for body in taken]


class HubHarness:
    """A hub over a fake history, and one stream whose answers are read at once."""

    def __init__(self, fragment_bytes: int = 2_097_152, limits: WorkLimits = WORK_LIMITS) -> None:
        self.history = FakeHistory()
        self.hub = new_hub(self.history, fragment_bytes, limits)
        self.sink = FakeSink()
        self.stream = WatchStream(self.hub, self.sink)

    def put(self, *keys: bytes, value: bytes = b"v", lease: int = 0) -> None:
        self.commit(*((key, value) for key in keys), lease=lease)

    def commit(self, *changes: tuple[bytes, bytes | None], lease: int = 0) -> None:
        events = self.history.commit(*changes, lease=lease)
        self.hub.notify(self.history.revision, events)

    def create(self, key: bytes, end: bytes = b"", **fields: object) -> None:
        request = rpc_pb2.WatchCreateRequest(key=key, range_end=end, **fields)  # type: ignore[arg-type]
        self.stream.request(rpc_pb2.WatchRequest(create_request=request))

    def cancel(self, watch_id: int) -> None:
        request = rpc_pb2.WatchCancelRequest(watch_id=watch_id)
        self.stream.request(rpc_pb2.WatchRequest(cancel_request=request))

    def progress(self) -> None:
        request = rpc_pb2.WatchProgressRequest()
        self.stream.request(rpc_pb2.WatchRequest(progress_request=request))

    def settle(self) -> None:
        """Let lagging watchers catch up."""
        while self.hub.step():
            pass

    def take(self) -> list[rpc_pb2.WatchResponse]:
        """Catch up, and read everything the stream was sent."""
        self.settle()
        return self.sink.read()

    def taken(self) -> list[tuple[int, int, list[bytes]]]:
        """Like `take`, but return (watch_id, header revision, event keys) for each response."""
        return [(r.watch_id, r.header.revision, [e.kv.key for e in r.events]) for r in self.take()]
