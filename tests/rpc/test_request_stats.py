"""Slow unary calls are logged once and without values (spec/observability.md §6, case 20)."""

import asyncio
from collections import deque
from pathlib import Path

import grpc
import pytest

from kvserver.observability.logs import Level, Logger
from kvserver.proto import rpc_pb2
from kvserver.rpc.diagnostics.request_stats import LINES_PER_SECOND_MAX, RequestStats
from kvserver.transport.slow_calls import CompletedCall
from tests.rpc.member import slow_disk
from tests.support.members.in_process import Lines, Member, running

pytestmark = pytest.mark.integration

THRESHOLD_SECONDS = 0.05


async def stats(member: Member, count: int = 1) -> list[dict]:
    async with asyncio.timeout(60):
        while len(found := member.log.find("request stats")) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return found


async def test_put_delayed_by_the_disk_is_logged_as_a_slow_request(tmp_path: Path) -> None:
    async with running(tmp_path, warning_unary_request_duration=THRESHOLD_SECONDS) as member:
        with slow_disk():
            await member.kv.Put(rpc_pb2.PutRequest(key=b"slow", value=b"sesame" * 9))
        (line,) = await stats(member)
        assert line["response type"] == "/etcdserverpb.KV/Put"
        assert line["time spent"] >= THRESHOLD_SECONDS
        assert line["request content"] == 'key: "slow" value_size:54'
        assert (line["request count"], line["response count"]) == (1, 0)
        assert line["response size"] > 0
        assert line["remote"].startswith("127.0.0.1:")
        assert line["level"] == "warn"


async def test_slow_call_with_an_error_is_logged(tmp_path: Path) -> None:
    async with running(tmp_path, warning_unary_request_duration=THRESHOLD_SECONDS) as member:
        seconds = 0.125
        # The monitor hasn't seen the call for the whole time yet.
        while not any(line["response size"] == -1 for line in member.log.find("request stats")):
            seconds *= 2
            with slow_disk(2 * seconds), pytest.raises(grpc.aio.AioRpcError) as refusal:
                await member.kv.Put(rpc_pb2.PutRequest(key=b"k"), timeout=seconds)
            assert refusal.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
            await member.kv.Range(rpc_pb2.RangeRequest(key=b"k"))  # runs after that call has ended


async def test_slow_requests_are_not_logged_without_a_threshold(tmp_path: Path) -> None:
    async with running(tmp_path, warning_unary_request_duration=0.0) as member:
        with slow_disk():
            await member.kv.Put(rpc_pb2.PutRequest(key=b"slow"))
        assert member.log.find("request stats") == []


async def test_every_call_is_logged_at_level_debug(tmp_path: Path) -> None:
    async with running(tmp_path, log_level="debug") as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"fast", value=b"sesame"))
        with pytest.raises(grpc.aio.AioRpcError):
            await member.kv.Put(rpc_pb2.PutRequest())
        good, bad = await stats(member, 2)
        assert (good["level"], good["request content"]) == ("debug", 'key: "fast" value_size:6')
        assert (bad["response size"], bad["request size"]) == (-1, 0)


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return 1e9 + self.now


def test_number_of_slow_request_log_lines_is_limited() -> None:
    """The limit is ten lines per second; omitted lines are counted."""
    clock, lines = Clock(), Lines()
    stats = RequestStats(clock, Logger((lines,), Level.DEBUG), 0.1, deque())  # type: ignore[arg-type]
    call = CompletedCall("/etcdserverpb.KV/Put", "h:1", 0.5, b"", 0, [b""])
    stats.report(call._replace(took_seconds=0.09))
    for _ in range(LINES_PER_SECOND_MAX + 7):
        stats.report(call)
    assert len(lines.find("request stats")) == LINES_PER_SECOND_MAX
    clock.now += 1
    stats.report(call)
    stats.report(call)
    *_, first, second = lines.find("request stats")
    assert first["requests left out"] == 7 and "requests left out" not in second


async def test_multi_part_responses_are_logged_with_their_counts_and_size(tmp_path: Path) -> None:
    flags = {"log_level": "debug", "warning_apply_duration": 1e-9, "max_txn_ops": 2000}
    puts = [{"request_put": {"key": b"k%04d" % number}} for number in range(2000)]
    async with running(tmp_path, **flags) as member:
        await member.kv.Txn(rpc_pb2.TxnRequest(success=puts))
        found = await member.kv.Range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l", limit=1300))
        warning = member.log.find("apply request took too long")[-1]
        assert warning["response"] == f"range_response_count:1300 size:{found.ByteSize()}"
        delete = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
        deleted = await member.kv.DeleteRange(delete)
        for line, response in zip((await stats(member, 3))[-2:], (found, deleted), strict=True):
            assert (line["response count"], line["response size"]) == (2000, response.ByteSize())
