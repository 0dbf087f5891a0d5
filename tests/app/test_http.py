"""Plain HTTP on the client port (spec/wire-api.md §6, spec/observability.md §3-§5, §9)."""

import asyncio
import gzip
import json
import threading
from pathlib import Path

import grpc.aio
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvserver.platform import failpoints
from kvserver.platform.compiled import is_compiled
from kvserver.proto import rpc_pb2
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration


async def raise_alarm(member: Member, kind: "rpc_pb2.AlarmType") -> None:
    await member.maintenance.Alarm(
        rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=7, alarm=kind)
    )


async def test_health_endpoint_reports_active_alarms(tmp_path: Path) -> None:
    """The health value is a string, and an alarm makes it "false" unless it is excluded (cases 1,
    2)."""
    async with running(tmp_path) as member:
        assert await member.get("/health") == (200, '{"health":"true","reason":""}')
        status, body = await member.get("/health", "POST")
        assert (status, body.strip()) == (405, "Method Not Allowed")
        await raise_alarm(member, rpc_pb2.NOSPACE)
        status, body = await member.get("/health")
        assert (status, json.loads(body)) == (503, {"health": "false", "reason": "ALARM NOSPACE"})
        assert (await member.get("/health?exclude=NOSPACE"))[0] == 200
        await raise_alarm(member, rpc_pb2.CORRUPT)
        assert (await member.get("/health?exclude=NOSPACE"))[0] == 503
        assert (await member.get("/health?exclude=NOSPACE&exclude=CORRUPT"))[0] == 200
        wrong_method, *refused = member.log.find("/health error")
        assert wrong_method["status-code"] == 405
        assert [line["status-code"] for line in refused] == [503, 503]
        assert json.loads(refused[1]["output"])["reason"] == "ALARM CORRUPT"
        warnings = member.log.find("serving /health false due to an alarm")
        assert [line["alarm"] for line in warnings] == ["NOSPACE", "CORRUPT"]


async def test_livez_and_readyz_report_their_checks(tmp_path: Path) -> None:
    # Case 4, and the corruption check.
    async with running(tmp_path) as member:
        assert await member.get("/livez") == (200, "ok\n")
        status, body = await member.get("/readyz?verbose")
        assert status == 200 and body.endswith("ok\n") and body.count("[+]") == 4
        assert (await member.get("/readyz?exclude=nope&exclude=non_learner"))[0] == 200
        (line,) = member.log.find("some health checks cannot be excluded")
        assert line["missing-checks"] == ["nope"]
        assert await member.get("/readyz/linearizable_read") == (200, "ok\n")
        assert (await member.get("/readyz/nope"))[0] == 404
        await raise_alarm(member, rpc_pb2.CORRUPT)
        status, body = await member.get("/readyz")
        assert status == 503
        assert "[-]data_corruption failed: alarm activated: CORRUPT\n" in body
        assert (await member.get("/readyz?exclude=data_corruption"))[0] == 200
        assert (await member.get("/livez"))[0] == 200


@pytest.mark.parametrize("failpoint", ["raftBeforeSave", "walBeforeSync"])
async def test_member_with_a_blocked_raft_loop_or_disk_is_live_but_not_ready(
    tmp_path: Path, failpoint: str
) -> None:
    thawed = threading.Event()
    async with running(tmp_path, heartbeat_interval=10, election_timeout=100) as member:
        if failpoint == "walBeforeSync":
            failpoints.arm_call(failpoint, thawed.wait)  # type: ignore[arg-type]
        else:
            failpoints.arm(failpoint, '1*sleep("1h")')
        try:
            put = member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
            while failpoints.handle_request("GET", f"{failpoint}/count", "")[1] == "0":
                await member.get("/livez")
            paths = "/health", "/readyz", "/health?serializable=true", "/livez"
            health, ready, *others = await asyncio.gather(*map(member.get, paths))
            assert await put.code() is not grpc.StatusCode.OK
            errors = (await member.maintenance.Status(rpc_pb2.StatusRequest())).errors
            assert errors == ["the disk has stalled"] * (failpoint == "walBeforeSync")
        finally:
            failpoints.disarm_all()
            thawed.set()
    assert health[0] == 503 and json.loads(health[1])["reason"].startswith("RANGE ERROR:")
    assert ready[0] == 503
    assert "[-]linearizable_read failed: etcdserver: request timed out\n" in ready[1]
    assert [status for status, _ in others] == [200, 200]


async def test_version_debug_vars_and_unknown_paths_respond_as_in_etcd(tmp_path: Path) -> None:
    # spec/observability.md case 6
    async with running(tmp_path) as member:
        status, body = await member.get("/version")
        assert status == 200
        assert json.loads(body) == {
            "etcdserver": SERVER_VERSION,
            "etcdcluster": "3.7.0",
            "storage": "3.7.0",
            "keydeck": KEYDECK_VERSION,
            "build": "compiled" if is_compiled() else "python",
        }
        assert await member.get("/nothing") == (404, "404 page not found\n")
        status, body = await member.get("/debug/vars")
        variables = json.loads(body)
        assert status == 200
        assert set(variables) == {"cmdline", "memstats", "file_descriptor_limit", "raft.status"}
        member_id = variables["raft.status"]["id"]
        assert variables["raft.status"] | {"commit": 0, "applied": 0} == {
            "id": member_id,
            "term": 2,
            "vote": member_id,
            "commit": 0,
            "lead": member_id,
            "raftState": "StateLeader",
            "applied": 0,
            "leadtransferee": "0",
        }
        assert variables["memstats"]["Sys"] > 1_000_000


async def test_http_endpoints_accept_only_get_requests(tmp_path: Path) -> None:
    """Other methods get the same responses as from etcd. Only /metrics supports HEAD."""
    async with running(tmp_path) as member:
        for path in ("/version", "/health", "/livez", "/readyz", "/debug/vars"):
            for method in ("HEAD", "POST", "PUT"):
                assert (await member.get(path, method))[0] == 405, (path, method)
        assert await member.get("/metrics", "HEAD") == (200, "")


async def metrics(member: Member) -> dict[tuple[str, tuple], float]:
    status, page = await member.get("/metrics")
    assert status == 200
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    }


def handled(method: str, code: str) -> tuple[str, tuple]:
    return "grpc_server_handled_total", (
        ("grpc_code", code),
        ("grpc_method", method),
        ("grpc_service", "etcdserverpb.KV"),
        ("grpc_type", "unary"),
    )


def started(method: str, service: str = "KV", kind: str = "unary") -> tuple[str, tuple]:
    return "grpc_server_started_total", (
        ("grpc_method", method),
        ("grpc_service", f"etcdserverpb.{service}"),
        ("grpc_type", kind),
    )


async def test_metrics_count_open_watches(tmp_path: Path) -> None:
    """Dashboards compute the open streams as started minus handled calls (case 11)."""

    def streams(samples: dict[tuple[str, tuple], float]) -> tuple[float, float]:
        name, labels = started("Watch", "Watch", "bidi_stream")
        ended = sum(
            value
            for (found, sample_labels), value in samples.items()
            if found == "grpc_server_handled_total" and set(labels) <= set(sample_labels)
        )
        return samples[name, labels] - ended, samples["etcd_debugging_mvcc_watcher_total", ()]

    async with running(tmp_path) as member:
        create = rpc_pb2.WatchCreateRequest(key=b"k")
        watch = member.watch.Watch(iter([rpc_pb2.WatchRequest(create_request=create)]))
        assert (await watch.read()).created
        assert streams(await metrics(member)) == (1, 1)
        watch.cancel()
        async with asyncio.timeout(60):
            while streams(await metrics(member)) != (0, 0):
                pass


async def test_metrics_contain_store_sizes(tmp_path: Path) -> None:
    """Sizes of the database and the store (cases 14 and 15, spec/maintenance.md case 14)."""

    async def sizes(member: Member) -> tuple[float, float]:
        found = await metrics(member)
        prefix = "etcd_mvcc_db_total_size_in_"
        return found[f"{prefix}bytes", ()], found[f"{prefix}use_in_bytes", ()]

    async with running(tmp_path, quota_backend_bytes=1_048_576_000) as member:
        assert "\netcd_server_quota_backend_bytes 1048576000\n" in (await member.get("/metrics"))[1]
        for number in range(100):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"%d" % number, value=bytes(8000)))
        deleted = await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"0", range_end=b"9~"))
        async with asyncio.timeout(60):  # until all of it has reached the file
            while (full := await sizes(member))[1] < 800_000:
                pass
        revision = deleted.header.revision
        await member.kv.Compact(rpc_pb2.CompactionRequest(revision=revision, physical=True))
        async with asyncio.timeout(60):  # free pages are seen by the flush after that
            while (compacted := await sizes(member))[1] > full[1] / 4:
                await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=60))
        assert compacted[0] >= full[0]
        answer = await member.maintenance.Defragment(rpc_pb2.DefragmentRequest())
        assert not answer.HasField("header")
        async with asyncio.timeout(60):  # a flush in between makes two readings differ
            while True:
                defragmented = await sizes(member)
                status = await member.maintenance.Status(rpc_pb2.StatusRequest())
                if (status.dbSize, status.dbSizeInUse) == defragmented:
                    break
        assert defragmented[0] < compacted[0] / 4
        assert status.header.revision == revision


async def test_slow_requests_are_logged_without_values_and_counted(tmp_path: Path) -> None:
    """With a threshold of one nanosecond, every request is logged as slow (case 19)."""
    async with running(tmp_path, warning_apply_duration=1e-9) as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"slow", value=b"sesame"))
        before = (await metrics(member))["etcd_server_slow_apply_total", ()]
        read = rpc_pb2.RangeRequest(key=b"slow")
        await member.kv.Range(read)
        await member.kv.Txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=read)]))
        lines = member.log.find("apply request took too long")
        (line,) = (found for found in lines if 'key: "slow" value_size:6' in found["request"])
        assert (line["level"], line["expected-duration"], line["prefix"]) == ("warn", 1e-9, "")
        assert [line["prefix"] for line in lines[-2:]] == ["read-only range ", "read-only txn "]
        assert lines[-2]["response"].startswith("range_response_count:1 size:")
        assert (await metrics(member))["etcd_server_slow_apply_total", ()] == before + 2
        assert "sesame" not in json.dumps(member.log.lines)


async def test_metrics_count_requests_and_elections(tmp_path: Path) -> None:
    """Requests, events and errors are counted (spec/observability.md cases 7, 9, 10, 12, 14, 15 and
    25)."""
    async with running(tmp_path) as member:
        before = await metrics(member)
        assert before[handled("Put", "OK")] == 0 and before[handled("Put", "DataLoss")] == 0
        for number in range(10):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k%d" % number, value=b"v"))
        for _ in range(5):
            await member.kv.Range(
                rpc_pb2.RangeRequest(key=b"absent"), metadata=[("client-api-version", "3.6")]
            )
        after = await metrics(member)
        assert after[handled("Put", "OK")] == 10
        assert after[handled("Range", "OK")] == 5
        assert after[started("Put")] == 10 and after[started("Range")] == 5
        with pytest.raises(grpc.aio.AioRpcError):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=bytes(1_600_000)))
        assert (await metrics(member))[handled("Put", "InvalidArgument")] == 1
        assert after["etcd_server_has_leader", ()] == 1
        assert after["etcd_server_is_leader", ()] == 1
        assert after["etcd_server_quota_backend_bytes", ()] == 2147483648
        assert after["etcd_debugging_mvcc_keys_total", ()] == 10
        assert after["etcd_mvcc_put_total", ()] == 10
        fsyncs = "etcd_disk_wal_fsync_duration_seconds_count"
        assert after[fsyncs, ()] >= before[fsyncs, ()] + 1
        total = after["etcd_mvcc_db_total_size_in_bytes", ()]
        assert total >= after["etcd_mvcc_db_total_size_in_use_in_bytes", ()] > 0
        assert after[
            "etcd_server_client_requests_total",
            (("client_api_version", "3.6"), ("type", "unary")),
        ] == 5  # fmt: skip


async def test_metrics_listeners_only_serve_metrics_and_health(tmp_path: Path) -> None:
    # spec/observability.md case 23
    async with running(tmp_path, listen_metrics_urls=("http://127.0.0.1:0",)) as member:
        address = member.addresses[1]
        assert (await member.get("/metrics", address=address))[0] == 200
        assert (await member.get("/health", address=address))[0] == 200
        assert (await member.get("/version", address=address))[0] == 404


async def test_the_peer_port_lists_the_members(tmp_path: Path) -> None:
    # spec/wire-api.md §6.4
    async with running(tmp_path) as member:
        peer = member.log.find("serving peer traffic")[0]["address"]
        status, body = await member.get("/members", address=peer)
        assert status == 200
        (found,) = json.loads(body)
        assert found["name"] == "default" and found["peerURLs"] == ["http://localhost:2380"]
        assert (await member.get("/version", address=peer))[0] == 200
        assert (await member.get("/health", address=peer))[0] == 404


async def test_extensive_metrics_record_the_duration_of_every_grpc_call(tmp_path: Path) -> None:
    """Only extensive metrics have a histogram of call durations (case 13)."""
    put = ("grpc_method", "Put"), ("grpc_service", "etcdserverpb.KV"), ("grpc_type", "unary")
    name = "grpc_server_handling_seconds_count"
    async with running(tmp_path / "basic") as member:
        assert not any(
            found.startswith("grpc_server_handling") for found, _ in await metrics(member)
        )
    async with running(tmp_path / "extensive", metrics="extensive") as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        try:
            await member.kv.Put(rpc_pb2.PutRequest())
        except grpc.aio.AioRpcError as error:
            assert error.details() == "etcdserver: key is not provided"
        assert (await metrics(member))[name, put] == 2


async def test_alarm_of_unknown_type_is_reported_by_its_number(tmp_path: Path) -> None:
    """A newer member, or any client, may activate a type that this release has no name for."""
    async with running(tmp_path) as member:
        await raise_alarm(member, 3)  # type: ignore[arg-type]
        status, body = await member.get("/health")
        assert (status, json.loads(body)["reason"]) == (503, "ALARM UNKNOWN")
        assert (await member.get("/health?exclude=3"))[0] == 200
        state = await member.maintenance.Status(rpc_pb2.StatusRequest())
        assert list(state.errors) == ["memberID:7 alarm:3 "]
        status, page = await member.get("/metrics")
        assert status == 200
        assert 'etcd_debugging_server_alarms{server_id="7",alarm_type="3"} 1' in page


async def test_request_that_fails_at_apply_is_logged_without_its_value(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        put = rpc_pb2.PutRequest(key=b"k", value=b"sesame", lease=99)
        with pytest.raises(grpc.aio.AioRpcError, match="requested lease not found"):
            await member.kv.Put(put)
        (line,) = member.log.find("failed to apply request")
        assert line["level"] == "warn"
        assert line["request"] == 'put:<key: "k" lease: 99 value_size:6>'
        assert line["error"] == "etcdserver: requested lease not found"


async def test_request_durations_are_counted_by_type_and_success(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for _ in range(3):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        await member.kv.Range(rpc_pb2.RangeRequest(key=b"k"))
        await member.kv.Range(rpc_pb2.RangeRequest(key=b"k", range_end=b"z"))
        with pytest.raises(grpc.aio.AioRpcError, match="future revision"):
            await member.kv.Range(rpc_pb2.RangeRequest(key=b"k", revision=99))
        found = await metrics(member)
        requests = "etcd_server_request_duration_seconds_count"
        assert found[requests, (("success", "true"), ("type", "Put"))] == 3
        assert found[requests, (("success", "true"), ("type", "Range"))] == 2
        assert found[requests, (("success", "false"), ("type", "Range"))] == 1
        labels = (("op", "Put"), ("success", "true"), ("version", "v3"))
        assert found["etcd_server_apply_duration_seconds_count", labels] == 3
        assert found["etcd_server_range_duration_seconds_count", (("success", "false"),)] == 1


async def test_metrics_page_is_compressed_only_on_request(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        host, _, port = member.address.rpartition(":")
        for accepted, encoding in (("gzip, deflate", "gzip"), ("gzip;q=0", None), ("", None)):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(
                b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"
                b"Accept-Encoding: %b\r\n\r\n" % accepted.encode()
            )
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            writer.close()
            await writer.wait_closed()
            assert (b"content-encoding: gzip" in head.lower()) is (encoding == "gzip")
            page = gzip.decompress(body) if encoding else body
            assert b"# TYPE etcd_server_has_leader gauge" in page


async def test_grpc_byte_metrics_count_only_the_bytes_of_messages(tmp_path: Path) -> None:
    async with running(tmp_path) as member:

        async def counted() -> list[int]:
            lines = (await member.get("/metrics"))[1].splitlines()
            found = sorted(line for line in lines if line.startswith("etcd_network_client_grpc_"))
            return [int(line.split()[1]) for line in found]

        received, sent = await counted()
        request = rpc_pb2.PutRequest(key=b"k", value=b"v" * 1000)
        response = await member.kv.Put(request)
        assert await counted() == [received + request.ByteSize(), sent + response.ByteSize()]
