"""Prefix rules are enforced for every kind of write, and errors name the rule."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.proto import election_pb2, election_pb2_grpc, lock_pb2, lock_pb2_grpc, rpc_pb2
from kvserver.rpc import prefix_rules
from kvserver.rpc.rule_limits import Budget
from kvserver.rules import checker
from tests.support.in_process import Member, running

SCHEMA = {"type": "object", "properties": {"port": {"type": "integer"}}, "required": ["port"]}


@asynccontextmanager
async def member_with_rule(directory: Path, **rule: Any) -> AsyncIterator[Member]:
    """A member with one rule for a/, called r."""
    async with running(directory) as member:
        await put(member, "keydeck/rules/r", json.dumps({"prefix": "a/", **rule}))
        yield member


async def put(member: Member, key: str, value: str = "v") -> None:
    await member.kv.Put(rpc_pb2.PutRequest(key=key.encode(), value=value.encode()))


async def refusal(call: Any) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return raised.value.details() or ""


async def test_json_rule_rejects_invalid_json_only_under_its_prefix(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, format="json", owner="payments") as member:
        await put(member, "a/x", "[1]")
        await put(member, "b/x", "[1")
        error_text = await refusal(put(member, "a/x", "[1"))
        assert error_text.startswith("keydeck: rule r (owner: payments): a/x is not valid JSON: ")


@pytest.mark.processes
async def test_schema_of_a_prefix_rule_is_enforced_in_transactions_too(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, schema=SCHEMA) as member:
        bad = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"a/x", value=b'{"port": "x"}'))
        for request in (rpc_pb2.TxnRequest(success=[bad]), rpc_pb2.TxnRequest(failure=[bad])):
            error_text = await refusal(member.kv.Txn(request))
            assert error_text == 'keydeck: rule r: a/x: port: "x" is not of type "integer"'
        await put(member, "a/x", '{"port": 1}')


async def test_prefix_rule_limits_the_value_size_and_the_number_of_keys(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, max_value_bytes=3, max_keys=2) as member:
        assert "has 4 bytes, more than 3" in await refusal(put(member, "a/x", "long"))
        for key in ("a/1", "a/2", "a/2"):
            await put(member, key)
        assert "a/ may hold 2 keys and has 2" in await refusal(put(member, "a/3"))


async def test_prefix_rule_rejects_a_deletion_of_too_many_keys(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, max_deletes=1) as member:
        for key in ("a/1", "a/2", "b/1", "b/2"):
            await put(member, key)
        all_keys = rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        assert "2 keys under a/ would be deleted" in await refusal(member.kv.DeleteRange(all_keys))
        below_b = rpc_pb2.DeleteRangeRequest(key=b"b/", range_end=b"b0")
        assert (await member.kv.DeleteRange(below_b)).deleted == 2
        single_key = rpc_pb2.DeleteRangeRequest(key=b"a/1")
        assert (await member.kv.DeleteRange(single_key)).deleted == 1


async def test_prefix_rule_stops_applying_when_the_key_that_stores_it_is_deleted(
    tmp_path: Path,
) -> None:
    async with member_with_rule(tmp_path, max_value_bytes=0) as member:
        await refusal(put(member, "a/x"))
        await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"keydeck/rules/r"))
        await put(member, "a/x")


@pytest.mark.processes
async def test_invalid_prefix_rule_is_not_stored(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        no_schema = "{prefix: a/, schema: {type: nothing}}"
        assert 'schema: "nothing"' in await refusal(put(member, "keydeck/rules/r", no_schema))
        error_text = await refusal(put(member, "keydeck/rules/r", "{prefix: a/, formt: json}"))
        assert error_text.startswith("keydeck: r is not a rule: 'formt' is unknown")


async def test_prefix_rule_limits_reads_per_second(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, max_reads_per_second=0) as member:
        await put(member, "a/x")
        all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        txn = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=all_keys)])
        compare_and_put = {
            "compare": [{"key": b"a/x"}],
            "success": [{"request_put": {"key": b"b"}}],
        }
        for call in (
            member.kv.Range(rpc_pb2.RangeRequest(key=b"a/x")),
            member.kv.Range(all_keys),
            member.kv.Txn(txn),
            member.kv.Txn(rpc_pb2.TxnRequest(compare=[{"key": b"a/x"}])),
            member.kv.Txn(rpc_pb2.TxnRequest(success=[{"request_txn": compare_and_put}])),
            member.kv.RangeStream(all_keys).read(),
        ):
            assert await refusal(call) == "keydeck: rule r: more than 0 reads per second"
        await member.kv.Range(rpc_pb2.RangeRequest(key=b"b/x"))
        await put(member, "a/x")


async def test_prefix_rule_still_applies_after_a_restart(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, max_value_bytes=0):
        pass
    async with running(tmp_path) as member:
        assert "has 1 bytes, more than 0" in await refusal(put(member, "a/x"))


def test_rate_limit_allows_the_configured_number_of_requests_per_second() -> None:
    budget = Budget(2, now=10.0)
    assert budget.has(2, 10.0) and not budget.has(3, 10.0)
    budget.take(2)
    assert budget.has(1, 10.5) and not budget.has(2, 10.5)
    assert budget.has(2, 20.0) and not budget.has(3, 20.0)


async def test_locks_elections_and_leases_obey_prefix_rules(tmp_path: Path) -> None:
    async with member_with_rule(tmp_path, format="json", max_deletes=0) as member:
        lock = lock_pb2_grpc.LockStub(member.channel)
        election = election_pb2_grpc.ElectionStub(member.channel)
        await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=1, TTL=600))
        campaign = election_pb2.CampaignRequest(name=b"a/e", lease=1, value=b"1")
        leader = (await election.Campaign(campaign)).leader
        for call in (
            election.Campaign(election_pb2.CampaignRequest(name=b"a/f", lease=1, value=b"[")),
            election.Proclaim(election_pb2.ProclaimRequest(leader=leader, value=b"[")),
            lock.Lock(lock_pb2.LockRequest(name=b"a/l", lease=1)),
        ):
            assert "is not valid JSON" in await refusal(call)
        for call in (
            election.Resign(election_pb2.ResignRequest(leader=leader)),
            lock.Unlock(lock_pb2.UnlockRequest(key=leader.key)),
            member.lease.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=1)),
        ):
            assert "1 keys under a/ would be deleted" in await refusal(call)


async def test_lock_waiter_rejected_by_a_prefix_rule_leaves_the_lock_queue(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await put(member, "a/l/holder")
        await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=1, TTL=600))
        create = rpc_pb2.WatchCreateRequest(key=b"a/l/1", start_revision=1)
        watch = member.watch.Watch([rpc_pb2.WatchRequest(create_request=create)], timeout=20)
        lock = lock_pb2_grpc.LockStub(member.channel)
        waiting = lock.Lock(lock_pb2.LockRequest(name=b"a/l", lease=1))
        assert (await watch.read()).created
        assert (await watch.read()).events
        rule = {"prefix": "a/", "max_reads_per_second": 0, "max_deletes": 0}
        holder = rpc_pb2.DeleteRangeRequest(key=b"a/l/holder")
        put_rule = rpc_pb2.PutRequest(key=b"keydeck/rules/r", value=json.dumps(rule).encode())
        both = [
            rpc_pb2.RequestOp(request_put=put_rule),
            rpc_pb2.RequestOp(request_delete_range=holder),
        ]
        await member.kv.Txn(rpc_pb2.TxnRequest(success=both))
        assert "more than 0 reads" in await refusal(waiting)
        (event,) = (await watch.read()).events
        assert event.type == event.DELETE


async def test_lease_revocation_counts_only_its_keys_toward_the_delete_limit(
    tmp_path: Path,
) -> None:
    async with member_with_rule(tmp_path, max_deletes=0) as member:
        await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=1, TTL=600))
        await put(member, "a/x")
        for key in (b"a", b"b"):
            await member.kv.Put(rpc_pb2.PutRequest(key=key, lease=1))
        await member.lease.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=1))


@pytest.mark.processes
@pytest.mark.parametrize("more", [{}, {"schema": {}}])
async def test_concurrent_puts_reach_exactly_the_key_count_limit_of_a_prefix_rule(
    tmp_path: Path, more: dict[str, Any]
) -> None:
    async with member_with_rule(tmp_path, max_keys=20, **more) as member:
        puts = [put(member, f"a/{number // 2}", "1") for number in range(300)]
        await asyncio.gather(*puts, return_exceptions=True)
        found = await member.kv.Range(rpc_pb2.RangeRequest(key=b"a/", range_end=b"a0"))
        assert found.count == 20
        await put(member, found.kvs[0].key.decode(), "2")


@pytest.mark.parametrize("scope", ["prefix: k", "prefix: keydeck/rules/", "user: ''"])
async def test_prefix_rules_do_not_apply_to_the_keys_that_store_prefix_rules(
    tmp_path: Path, scope: str
) -> None:
    limits = "value_bytes", "keys", "deletes", "writes_per_second", "reads_per_second"
    rule = f"{scope}\nformat: json\n" + "".join(f"max_{name}: 0\n" for name in limits)
    rules = {"key": b"keydeck/rules/", "range_end": b"keydeck/rules0"}
    async with running(tmp_path) as member:
        for name in "aab":
            await put(member, f"keydeck/rules/{name}", rule)
        assert (await member.kv.Range(rpc_pb2.RangeRequest(**rules))).count == 2
        assert (await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(**rules))).deleted == 2


@pytest.mark.processes
async def test_invalid_stored_prefix_rules_are_logged_and_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalid = {
        "number": "{prefix: a/, max_writes_per_second: 1%s}" % ("0" * 400),
        "deep": "- " * 32000 + "x",
        "tag": "{prefix: a/, max_keys: !!int ''}",
        "schema": "{prefix: a/, max_deletes: 0, schema: {$ref: 'file:///etc/passwd'}}",
    }
    async with running(tmp_path) as member:
        with monkeypatch.context() as unchecked:
            unchecked.setattr(prefix_rules.PrefixRules, "_may_change_rules", lambda *_: False)
            unchecked.setattr(prefix_rules.PrefixRules, "_load", lambda _: True)
            for name, value in invalid.items():
                await put(member, f"keydeck/rules/{name}", value)
        await put(member, "keydeck/rules/valid", "{prefix: b/, max_keys: 0}")
    async with running(tmp_path) as member:
        await put(member, "a/x")
        await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"a/x"))
        assert "may hold 0 keys" in await refusal(put(member, "b/x"))
        ignored = member.log.find("ignoring an invalid rule")
        assert sorted(line["rule"] for line in ignored) == sorted(invalid)


@pytest.mark.processes
async def test_slow_schema_validation_is_aborted_and_does_not_block_the_next_validation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = json.dumps("".join(random.Random(0).choices("ab", k=1_000_000)))  # more than a minute
    async with member_with_rule(tmp_path, schema={"pattern": "^c|a[ab]{9000}c"}) as member:
        await put(member, "a/x", '"c"')
        with monkeypatch.context() as patch:
            patch.setattr(checker, "CHECK_SECONDS_BASE", 0.3)
            patch.setattr(checker, "CHECK_SECONDS_PER_BYTE", 0)
            error_text = await refusal(put(member, "a/x", slow))
        assert error_text == "keydeck: rule r: a/x can't be checked: it takes too long"
        await put(member, "a/x", '"c"')


async def test_transaction_with_too_many_operations_to_check_against_prefix_rules_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_rules, "COMPARISONS_MAX", 2)
    async with member_with_rule(tmp_path, max_keys=9) as member:
        puts = [{"request_put": {"key": key}} for key in (b"1", b"2", b"3")]
        await member.kv.Txn(rpc_pb2.TxnRequest(success=puts[:2]))
        assert "too many" in await refusal(member.kv.Txn(rpc_pb2.TxnRequest(success=puts)))
