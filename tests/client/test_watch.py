"""`Replay` and `ResumableWatch` against real servers, including streams that break."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from unittest.mock import MagicMock, Mock

import pytest

from kvserver.admin.history.replay import Replay
from kvserver.client import AsyncClient, CallFailed, Client
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch, Resuming
from kvserver.client.watch_stream import WatchStream
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from tests.support.access.clusters import enable_auth
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, kinds, wait_until

pytestmark = pytest.mark.integration

NUL = b"\x00"
SECONDS_MAX = 120.0
"""A timeout that only a hanging test reaches."""


@pytest.fixture(params=kinds("3.4"))
def server(request, tmp_path) -> Iterator[ServerProcess]:
    with running_cluster(request.param, tmp_path) as [member]:
        yield member


@pytest.fixture
def client(server: ServerProcess) -> Iterator[Client]:
    client = server.client()
    yield client
    client.close()


def put(client: Client, key: bytes, value: bytes = b"v") -> int:
    request = rpc_pb2.PutRequest(key=key, value=value)
    return client.write(lambda s: s.kv.Put, request, SECONDS_MAX).header.revision


def delete(client: Client, key: bytes) -> int:
    request = rpc_pb2.DeleteRangeRequest(key=key)
    return client.write(lambda s: s.kv.DeleteRange, request, SECONDS_MAX).header.revision


def compact(client: Client, revision: int) -> None:
    client.write(lambda s: s.kv.Compact, rpc_pb2.CompactionRequest(revision=revision), SECONDS_MAX)


def replay(client: Client, key: bytes, end: bytes, until: int, **more) -> tuple[Replay, list[int]]:
    options = {"start": 1, "seconds": SECONDS_MAX} | more
    result = Replay(client, key, end, until=until, **options)
    return result, [event.kv.mod_revision for batch in result.batches() for event in batch]


def test_history_replay_of_a_range_without_events_terminates(client: Client) -> None:
    """Although no event matches, the replay completes instead of waiting for its timeout."""
    for _ in range(3):
        newest = put(client, b"other")
    result, revisions = replay(client, b"nothing", b"", newest)
    assert revisions == []
    assert result.is_complete
    assert result.last_revision == newest


def test_replay_contains_deletions_and_recreations(client: Client) -> None:
    wanted = [put(client, b"k"), delete(client, b"k"), put(client, b"k"), delete(client, b"k")]
    newest = put(client, b"other")
    result, revisions = replay(client, b"k", b"", newest)
    assert revisions == wanted
    assert result.is_complete
    assert result.compact_revision == 0


def test_replay_starts_after_the_compact_revision(client: Client) -> None:
    gone, kept = put(client, b"k"), [put(client, b"k"), put(client, b"k")]
    newest = put(client, b"other")
    compact(client, gone)
    result, revisions = replay(client, b"k", b"", newest)
    assert revisions == kept
    assert result.is_complete
    assert (result.compact_revision, result.first_revision) == (gone, gone + 1)
    assert result.is_complete


def test_replay_after_compacting_everything_is_empty_and_complete(client: Client) -> None:
    newest = put(client, b"k")
    compact(client, newest)
    result, revisions = replay(client, b"k", b"", newest)
    assert revisions == []
    assert result.compact_revision == newest
    assert result.is_complete


def test_replay_reads_more_events_than_one_batch_of_the_server(client: Client) -> None:
    """Members send 1000 revisions per batch (spec/watch.md V5). The range has 2500, and the newest
    revision is outside it."""
    [endpoint] = client.config.endpoints
    send = client.transport.stubs(endpoint).kv.Put.future
    wanted: list[int] = []
    for _ in range(25):
        puts = [rpc_pb2.PutRequest(key=b"k%d" % (number % 7)) for number in range(100)]
        calls = [send(request, timeout=SECONDS_MAX) for request in puts]
        wanted += sorted(call.result().header.revision for call in calls)
    newest = put(client, b"other")
    result, revisions = replay(client, b"k", b"l", newest)
    assert revisions == wanted
    assert result.is_complete


def test_replay_of_all_keys_ends_at_the_requested_revision(client: Client) -> None:
    revisions = [put(client, b"%d" % number) for number in range(6)]
    result, seen = replay(client, NUL, NUL, revisions[3], start=revisions[1])
    assert seen == revisions[1:4]
    assert result.is_complete


def test_replay_of_a_new_store_is_empty_and_complete(client: Client) -> None:
    result, revisions = replay(client, NUL, NUL, 1)
    assert revisions == []
    assert result.is_complete


def test_replay_returns_all_events_when_the_server_fragments_its_responses(client: Client) -> None:
    wanted = [put(client, b"k%02d" % number, b"x" * 1_000_000) for number in range(40)]
    newest = put(client, b"other")
    result, revisions = replay(client, b"k", b"l", newest)
    assert revisions == wanted
    assert result.is_complete


@pytest.mark.parametrize("size", [10, 1_000_000])
def test_watch_asks_for_fragments_only_if_a_response_is_too_large(
    client: Client, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """etcd takes minutes to split the events of a large deletion."""
    asked, create = [], WatchStream.create

    def record(stream: WatchStream, request: rpc_pb2.WatchCreateRequest) -> None:
        create(stream, request)
        asked.append(request.fragment)

    monkeypatch.setattr(WatchStream, "create", record)
    wanted = [put(client, b"k", bytes(size)) for _ in range(5)]
    with (
        Client(replace(client.config, receive_bytes_max=3_000_000)) as small,
        small.watch("k", start_revision=wanted[0]) as watch,
    ):
        assert [event.kv.mod_revision for event in islice(watch, 5)] == wanted
        expected = [False] if size == 10 else [False, True, False]
        if client.status().version.startswith("3.4."):  # it can't say that a watch has caught up
            del expected[2:]
        wait_until(lambda: asked[-1] == expected[-1], SECONDS_MAX, "the last stream")
        later = put(client, b"k")
        assert next(iter(watch)).kv.mod_revision == later
    assert asked == expected


def test_watch_survives_a_stream_on_which_etcd_ignores_the_request_for_fragments(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    streams, create = [], WatchStream.create

    def ignore_once(stream: WatchStream, request: rpc_pb2.WatchCreateRequest) -> None:
        streams.append(stream)
        wanted, stream._fragment_attempt = (
            stream._fragment_attempt,
            stream._fragment_attempt * (len(streams) > 2),
        )
        create(stream, request)
        stream._fragment_attempt = wanted

    monkeypatch.setattr(WatchStream, "create", ignore_once)
    revisions = [put(client, b"k", bytes(1_000_000)) for _ in range(5)]
    with (
        Client(replace(client.config, receive_bytes_max=3_000_000)) as small,
        small.watch("k", start_revision=revisions[0]) as watch,
    ):
        assert [event.kv.mod_revision for event in islice(watch, 5)] == revisions


@pytest.mark.parametrize("kind", kinds())
def test_user_with_limited_permissions_can_replay_their_ranges(kind: str, tmp_path) -> None:
    with running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [member]:
        root = member.client()
        wanted = [put(root, b"/pub/a"), put(root, b"/pub/b")]
        newest = put(root, b"/other")
        enable_auth(root)
        rita = Client(replace(root.config, user="rita", password="pw"))
        done, revisions = replay(rita, b"/pub/", b"/pub0", newest)
        assert revisions == wanted
        assert done.is_complete
        with pytest.raises(CallFailed) as refused:
            replay(rita, NUL, NUL, newest)
        assert refused.value.code is Code.PERMISSION_DENIED
        rita.close()
        root.close()


class WatchThread:
    """A `ResumableWatch` in its own thread, as in the console."""

    def __init__(self, client: Client, start: int, key: bytes = b"k", end: bytes = b"l") -> None:
        request = rpc_pb2.WatchCreateRequest(key=key, range_end=end)
        self.watch = ResumableWatch(client.transport, request, start=start)
        self.items: list[object] = []
        self.failure: CallFailed | None = None
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            for item in self.watch:
                self._add(item)
        except CallFailed as error:
            self.failure = error
            self._add(error)

    def _add(self, item: object) -> None:
        with self._changed:
            self.items.append(item)
            self._changed.notify_all()

    def until(self, condition) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: condition(self), SECONDS_MAX), self.items

    @property
    def revisions(self) -> list[int]:
        return [e.kv.mod_revision for i in self.items if isinstance(i, Events) for e in i.events]

    def has(self, kind: type) -> bool:
        return any(isinstance(item, kind) for item in self.items)

    def stop(self) -> None:
        self.watch.close()
        self._thread.join(SECONDS_MAX)
        assert not self._thread.is_alive()


def test_progress_response_advances_the_resume_revision(tmp_path) -> None:
    """A range without events has no gap after a compaction."""
    flags = ["--watch-progress-notify-interval=100ms"]
    with running_cluster(KEYDECK, tmp_path, flags=flags) as [member]:
        client = member.client()
        first = put(client, b"k1")
        watcher = WatchThread(client, first)
        watcher.until(lambda f: f.revisions == [first])
        last = put(client, b"elsewhere")
        watcher.until(lambda f: f.items[-1] == Progress(last + 1))
        assert watcher.watch.next_revision == last + 1
        watcher.stop()
        client.close()


def test_broken_stream_is_resumed_without_missing_events(
    server: ServerProcess, client: Client
) -> None:
    wanted = [put(client, b"k1")]
    watcher = WatchThread(client, wanted[0])
    watcher.until(lambda f: f.revisions == wanted)
    for _ in range(2):
        server.kill()
        watcher.until(lambda f: isinstance(f.items[-1], Resuming))
        assert watcher.items[-1].revision == wanted[-1] + 1
        server.spawn()
        server.wait_ready()
        other = server.client()
        wanted += [put(other, b"k1"), put(other, b"k2")]
        other.close()
        watcher.until(lambda f, wanted=tuple(wanted): f.revisions == list(wanted))
    watcher.stop()


def test_compaction_during_a_reconnect_is_reported_as_a_gap(client: Client) -> None:
    first, second, third = put(client, b"k"), put(client, b"k"), put(client, b"k")
    compact(client, second)
    watcher = WatchThread(client, first)
    watcher.until(lambda f: f.revisions == [third])
    assert Gap(first, second) in watcher.items
    assert watcher.items.count(Progress(second + 1)) == 1
    watcher.stop()


@pytest.mark.parametrize("kind", kinds())
def test_permission_error_ends_the_watch(kind: str, tmp_path) -> None:
    with running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [member]:
        root = member.client()
        newest = put(root, b"k")
        enable_auth(root)
        rita = Client(replace(root.config, user="rita", password="pw"))
        watcher = WatchThread(rita, newest)
        watcher.until(lambda f: f.failure is not None)
        assert watcher.failure.code is Code.PERMISSION_DENIED
        assert not watcher.has(Resuming)
        rita.close()
        root.close()


def test_watch_resumes_within_the_second_of_two_fragmented_revisions(monkeypatch) -> None:
    def response(revision: int, keys: str, *, fragment: bool) -> rpc_pb2.WatchResponse:
        events = [{"kv": {"key": key.encode(), "mod_revision": revision}} for key in keys]
        return rpc_pb2.WatchResponse(events=events, fragment=fragment)

    first = [response(2, "ab", fragment=True), response(2, "c", fragment=False)]
    second = [response(3, "d", fragment=True), response(3, "efg", fragment=False)]
    created = rpc_pb2.WatchResponse(created=True, header={"revision": 3})
    streams = [
        MagicMock(__iter__=lambda _, r=r: iter([created, *r]), is_closed=True)
        for r in ([*first, second[0]], second)
    ]
    opened = Mock(side_effect=[*streams, ValueError("there are no more streams")])
    monkeypatch.setattr("kvserver.client.resumable_watch.WatchStream", opened)
    received = b""
    with pytest.raises(ValueError, match="no more"):  # so the thread doesn't outlive the patches
        for update in ResumableWatch(Client().transport, rpc_pb2.WatchCreateRequest(), start=2):
            if isinstance(update, Events):
                received += b"".join(event.kv.key for event in update.events)
    assert received == b"abcdefg"


async def test_reader_that_never_has_to_wait_lets_other_tasks_run() -> None:
    async with AsyncClient() as etcd:
        watch = etcd.watch("k")
        watch.close()
        other, deadline = asyncio.create_task(asyncio.sleep(0)), time.monotonic() + SECONDS_MAX
        while not other.done() and time.monotonic() < deadline:
            await watch.get()
        assert other.done()
