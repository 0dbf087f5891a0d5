"""Events, filters, prev_kv (spec/watch.md §2, §3, §9)."""

from __future__ import annotations

import random

import pytest

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.watch.hub import WatchHub
from tests.watch.fakes import HubHarness

PUT, DELETE = kv_pb2.Event.PUT, kv_pb2.Event.DELETE
NOPUT, NODELETE = rpc_pb2.WatchCreateRequest.NOPUT, rpc_pb2.WatchCreateRequest.NODELETE


def kinds(harness: HubHarness, watch_id: int = 0) -> list[int]:
    return [e.type for r in harness.take() if r.watch_id == watch_id for e in r.events]


def test_all_watchers_of_a_key_receive_its_event(at_revision_6: HubHarness) -> None:  # case 9, V7
    at_revision_6.create(b"k0")
    at_revision_6.create(b"k", b"l")
    at_revision_6.create(b"k0")
    at_revision_6.take()
    at_revision_6.put(b"k0")
    assert sorted(at_revision_6.taken()) == [(i, 7, [b"k0"]) for i in range(3)]


def test_put_event_contains_the_complete_key_value(harness: HubHarness) -> None:  # V1
    harness.put(b"a", value=b"1")
    harness.create(b"a")
    harness.take()
    harness.put(b"a", value=b"2", lease=77)
    (response,) = harness.take()
    (event,) = response.events
    assert event.type == PUT and not event.HasField("prev_kv")
    assert event.kv == kv_pb2.KeyValue(
        key=b"a", value=b"2", create_revision=2, mod_revision=3, version=2, lease=77
    )


def test_delete_event_holds_key_and_revision(harness: HubHarness) -> None:  # V2
    harness.put(b"a")
    harness.create(b"a")
    harness.take()
    harness.commit((b"a", None))
    (event,) = harness.take()[0].events
    assert event.type == DELETE
    assert event.kv == kv_pb2.KeyValue(key=b"a", mod_revision=3)


def test_watch_filters_drop_puts_or_deletes(harness: HubHarness) -> None:  # case 10, W7
    harness.create(b"a", filters=[NOPUT])
    harness.create(b"a", filters=[NODELETE])
    harness.create(b"a", filters=[NOPUT, NODELETE])
    harness.create(b"a", filters=[42])
    harness.take()
    harness.put(b"a")
    harness.put(b"a")
    harness.commit((b"a", None))
    got: dict[int, list[int]] = {0: [], 1: [], 2: [], 3: []}
    for response in harness.take():
        got[response.watch_id] += [e.type for e in response.events]
    assert got == {0: [DELETE], 1: [PUT, PUT], 2: [], 3: [PUT, PUT, DELETE]}


def test_watch_filters_apply_to_replayed_events(harness: HubHarness) -> None:  # W7
    harness.put(b"a")
    harness.commit((b"a", None))
    harness.create(b"a", start_revision=1, filters=[NOPUT])
    harness.create(b"a", start_revision=1, filters=[NOPUT, NODELETE])
    assert [(r.watch_id, len(r.events)) for r in harness.take()] == [(0, 0), (1, 0), (0, 1)]


def test_watch_with_prev_kv_gets_previous_values(harness: HubHarness) -> None:  # case 11, N1
    harness.create(b"a", prev_kv=True)
    harness.take()
    harness.put(b"a")
    harness.put(b"a")
    harness.commit((b"a", None))
    first, second, third = (r.events[0] for r in harness.take())
    assert not first.HasField("prev_kv")
    assert second.prev_kv.version == 1 and second.kv.version == 2
    assert third.kv == kv_pb2.KeyValue(key=b"a", mod_revision=4)
    assert third.prev_kv.version == 2


def test_previous_value_is_only_sent_on_request(harness: HubHarness) -> None:
    harness.put(b"a")
    harness.create(b"a", prev_kv=True)
    harness.create(b"a")
    harness.take()
    harness.put(b"a")
    got = {r.watch_id: r.events[0].HasField("prev_kv") for r in harness.take()}
    assert got == {0: True, 1: False}


def test_events_of_a_transaction_are_sent_together_in_order(
    harness: HubHarness,
) -> None:  # case 12, V3, V4
    harness.create(b"f", b"g")
    harness.take()
    harness.put(b"f2", b"f1", b"f3")
    assert harness.taken() == [(0, 2, [b"f2", b"f1", b"f3"])]


def test_range_deletion_sends_one_event_per_key(harness: HubHarness) -> None:  # case 13
    harness.put(b"f1", b"f2", b"f3")
    harness.create(b"f", b"g")
    harness.create(b"f2")
    harness.take()
    harness.commit((b"f1", None), (b"f2", None), (b"f3", None))
    assert sorted(harness.taken()) == [(0, 3, [b"f1", b"f2", b"f3"]), (1, 3, [b"f2"])]


def test_key_changed_twice_in_one_revision_has_two_events(
    harness: HubHarness,
) -> None:  # case 37, V6, N3
    harness.create(b"tmp", prev_kv=True)
    harness.take()
    harness.commit((b"tmp", b"x"), (b"tmp", None))
    (response,) = harness.take()
    assert [e.type for e in response.events] == [PUT, DELETE]
    assert {e.kv.mod_revision for e in response.events} == {2}
    assert not any(e.HasField("prev_kv") for e in response.events)


def test_second_change_of_a_key_in_one_revision_has_the_prev_kv_from_before_that_revision(
    harness: HubHarness,
) -> None:  # N3
    harness.put(b"a", value=b"old")
    harness.create(b"a", prev_kv=True)
    harness.take()
    harness.commit((b"a", b"mid"), (b"a", None))
    (response,) = harness.take()
    assert [e.prev_kv.value for e in response.events] == [b"old", b"old"]


def test_lease_revocation_produces_ordinary_delete_events(
    harness: HubHarness,
) -> None:  # cases 30, 31
    harness.put(b"b", b"z", b"zz", lease=100)
    harness.create(b"a", b"\x00", prev_kv=True)
    harness.take()
    harness.commit((b"b", None), (b"z", None), (b"zz", None))
    (response,) = harness.take()
    assert [(e.type, e.kv.key) for e in response.events] == [
        (DELETE, b"b"),
        (DELETE, b"z"),
        (DELETE, b"zz"),
    ]
    assert {e.prev_kv.lease for e in response.events} == {100}


def test_changes_of_unwatched_keys_send_no_events(harness: HubHarness) -> None:
    harness.create(b"a")
    harness.create(b"b", b"c")
    harness.take()
    harness.put(b"aa", b"c", b"\x00")
    assert harness.take() == []


def test_sent_watch_events_are_counted_in_the_metrics(harness: HubHarness) -> None:
    harness.create(b"a")
    harness.create(b"a", b"b")
    harness.put(b"a")
    assert harness.hub.events_sent == 2


def test_revision_with_one_event_is_sent_as_by_the_code_for_several_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Watchers with overlapping ranges and different options share the event's encodings."""

    def responses() -> list[rpc_pb2.WatchResponse]:
        rng, harness, keys = random.Random(1), HubHarness(), [b"a", b"b", b"c"]
        for _ in range(20):
            end, filters = rng.choice([b"", b"d", b"\0"]), rng.sample([0, 1], rng.randrange(3))
            harness.create(rng.choice(keys), end, prev_kv=rng.random() < 0.5, filters=filters)
            for key in rng.choices(keys, k=5):
                is_delete = rng.random() < 0.3 and key in set(harness.history.keys())
                harness.commit((key, None if is_delete else rng.randbytes(2)))
        return sorted(harness.take(), key=lambda response: response.watch_id)

    fast = responses()
    monkeypatch.setattr(WatchHub, "_send_event", lambda hub, event: hub._send_events([event]))
    assert fast == responses()
