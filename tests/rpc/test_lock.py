"""The Lock service on a running member (spec/concurrency.md §1, §2 and the examples of §5)."""

from __future__ import annotations

from functools import partial
from typing import Any

import grpc
import pytest

from kvserver.proto import rpc_pb2
from kvserver.proto.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from tests.rpc.member import SECONDS_MAX, RpcClient, refusal

UNKNOWN = grpc.StatusCode.UNKNOWN


def lock(rpc_client: RpcClient, name: bytes, lease: int = 0) -> LockResponse:
    return rpc_client.lock.Lock(LockRequest(name=name, lease=lease), timeout=SECONDS_MAX)


def queue(rpc_client: RpcClient, name: bytes, lease: int) -> Any:
    """Start a Lock call that has to wait."""
    call = rpc_client.lock.Lock.future(LockRequest(name=name, lease=lease), timeout=SECONDS_MAX)
    rpc_client.until_there(b"%b/%x" % (name, lease))
    return call


def unlock(rpc_client: RpcClient, key: bytes) -> int:
    return rpc_client.lock.Unlock(UnlockRequest(key=key)).header.revision


@pytest.fixture(scope="module", autouse=True)
def leases(rpc_client: RpcClient) -> None:
    rpc_client.grant(0xABC, 0xDEF, 0x123, -255)


def test_lock_without_a_lease_gets_a_60_second_lease(rpc_client: RpcClient) -> None:
    """The key is the name plus the lease ID in hex, with an empty value (example 1, B1, B2, B4)."""
    locked = lock(rpc_client, b"mylock")
    kv = rpc_client.kvs(b"mylock/")[locked.key]
    assert locked.key == b"mylock/%x" % kv.lease
    assert kv.value == b""
    assert kv.create_revision == locked.header.revision  # L2
    granted = rpc_client.lease.LeaseTimeToLive(rpc_pb2.LeaseTimeToLiveRequest(ID=kv.lease))
    assert granted.grantedTTL == 60


def test_lock_waiter_leaves_the_queue_when_its_deadline_passes(rpc_client: RpcClient) -> None:
    """Its key is created and deleted; its lease stays (example 2, B5)."""
    first = lock(rpc_client, b"late", 0xDEF)
    before = rpc_client.revision()
    late = LockRequest(name=b"late", lease=0xABC)
    seconds = 0.25
    while rpc_client.revision() == before:  # a busy machine may need longer to get into the queue
        seconds *= 2
        code, _ = refusal(partial(rpc_client.lock.Lock, late, timeout=seconds))
        assert code is grpc.StatusCode.DEADLINE_EXCEEDED
        rpc_client.until_gone(b"late/abc")
    assert set(rpc_client.kvs(b"late/")) == {first.key}
    assert rpc_client.revision() == before + 2


def test_cancelled_lock_waiter_leaves_the_queue(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md B5."""
    lock(rpc_client, b"cancel", 0xABC)
    waiting = queue(rpc_client, b"cancel", 0xDEF)
    waiting.cancel()
    rpc_client.until_gone(b"cancel/def")
    assert set(rpc_client.kvs(b"cancel/")) == {b"cancel/abc"}


def test_unlocking_twice_succeeds(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 3, L6."""
    locked = lock(rpc_client, b"twice", 0xABC)
    assert unlock(rpc_client, locked.key) == locked.header.revision + 1
    assert unlock(rpc_client, locked.key) == locked.header.revision + 1


def test_lock_errors_have_code_unknown_and_the_text_of_the_underlying_error(
    rpc_client: RpcClient,
) -> None:
    """See examples 4 and 5, and spec/wire-api.md §5.2."""
    assert refusal(lambda: unlock(rpc_client, b"")) == (UNKNOWN, "etcdserver: key is not provided")
    assert refusal(lambda: lock(rpc_client, b"L2", 0x5555)) == (
        UNKNOWN,
        "etcdserver: requested lease not found",
    )
    assert rpc_client.kvs(b"L2/") == {}


def test_locking_again_with_the_same_lease_succeeds(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 6, L3."""
    first, again = lock(rpc_client, b"L3", 0xABC), lock(rpc_client, b"L3", 0xABC)
    assert first.key == again.key == b"L3/abc"
    assert first.header.revision == again.header.revision


def test_lock_key_consists_of_the_lock_name_and_the_lease_id_in_hex(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 9, B1."""
    assert lock(rpc_client, b"", 0xABC).key == b"/abc"
    assert lock(rpc_client, b"neg", -255).key == b"neg/-ff"


def test_lock_goes_to_the_first_waiter(rpc_client: RpcClient) -> None:
    """See example 7, L5."""
    lock(rpc_client, b"line", 0xABC)
    second, third = queue(rpc_client, b"line", 0xDEF), queue(rpc_client, b"line", 0x123)
    revision = unlock(rpc_client, b"line/abc")
    acquired = second.result()
    assert (acquired.key, acquired.header.revision) == (
        b"line/def",
        revision,
    )  # L2: the header of the last read
    rpc_client.revision()
    assert not third.done()
    unlock(rpc_client, b"line/def")
    assert third.result().key == b"line/123"


def test_waiter_with_an_expired_lease_gets_no_lock(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 8, L4."""
    rpc_client.grant(0x77)
    lock(rpc_client, b"ended", 0xABC)
    waiting = queue(rpc_client, b"ended", 0x77)
    rpc_client.revoke(0x77)
    unlock(rpc_client, b"ended/abc")
    assert refusal(waiting.result) == (UNKNOWN, "mutex: session is expired")


def test_lock_goes_to_the_next_waiter_when_the_holders_lease_expires(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 24."""
    rpc_client.grant(0x78)
    lock(rpc_client, b"holder", 0x78)
    waiting = queue(rpc_client, b"holder", 0xABC)
    rpc_client.revoke(0x78)
    assert waiting.result().key == b"holder/abc"


def test_lock_queue_continues_if_a_waiter_in_the_middle_leaves(rpc_client: RpcClient) -> None:
    """Its successor then waits for the previous participant (example 25, B3)."""
    lock(rpc_client, b"middle", 0xABC)
    second, third = queue(rpc_client, b"middle", 0xDEF), queue(rpc_client, b"middle", 0x123)
    second.cancel()
    rpc_client.until_gone(b"middle/def")
    rpc_client.revision()
    assert not third.done()
    unlock(rpc_client, b"middle/abc")
    assert third.result().key == b"middle/123"


def test_lock_waiter_keeps_waiting_after_a_compaction(rpc_client: RpcClient) -> None:
    lock(rpc_client, b"compact", 0xABC)
    waiting = queue(rpc_client, b"compact", 0xDEF)
    for number in range(3):
        rpc_client.kv.Put(rpc_pb2.PutRequest(key=b"compact-%d" % number))
    rpc_client.kv.Compact(rpc_pb2.CompactionRequest(revision=rpc_client.revision()))
    unlock(rpc_client, b"compact/abc")
    assert waiting.result().key == b"compact/def"


def test_locks_with_different_names_are_independent(rpc_client: RpcClient) -> None:
    """A slash ends the name in the key (B1)."""
    lock(rpc_client, b"one", 0xABC)
    assert lock(rpc_client, b"on", 0xDEF).key == b"on/def"
    assert lock(rpc_client, b"one/more", 0x123).key == b"one/more/123"
