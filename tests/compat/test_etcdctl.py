"""etcdctl 3.4 and 3.7 print the same with Keydeck as with etcd.

These are all commands for one member without authentication (spec/tools.md §2). Tests of this
module share the members, so each uses its own keys.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.compat.driver import KV, MAINTENANCE, Driver
from tests.compat.etcdctl import Ctl, Kvctl, Twins
from tests.support.members.servers import etcd_server, running, wait_for_output, wait_until
from tests.support.programs.etcd_binaries import etcd_release, releases

SECONDS_MAX = 120
"""Timeout that only a hanging test reaches."""


def test_put_and_get_print_the_same_as_with_etcd(twins: Twins) -> None:
    """Compare the output of `put` and `get` (spec/tools.md cases 1-3, 24b)."""
    twins.run(
        "put kv/foo bar",
        "put kv/foo bar2 --prev-kv",
        "put kv/foo bar3 --prev-kv -w json",
        "put kv/foo bar4 --prev-kv -w fields",
        "put kv/other x",
        "put kv/other --ignore-value",
        "put kv/absent --ignore-value",
        "put kv/other y --ignore-lease",
        "get kv/foo",
        "get kv/foo --print-value-only",
        "get kv/foo --keys-only",
        "get kv/foo --hex",
        "get kv/foo -w json",
        "get kv/foo -w fields",
        "get kv/foo --consistency=s",
        "get kv/ --prefix",
        "get kv/ --prefix --limit=1 -w json",
        "get kv/ --prefix --order=DESCEND --sort-by=MODIFY",
        "get kv/ --prefix --order=ASCEND --sort-by=VERSION",
        "get kv/a kv/p",
        "get kv/o --from-key --limit 1",
        "get kv/ --prefix --keys-only",
        "get kv/ --prefix -w fields",
        "get kv/none",
        "get kv/foo --rev=100000",
        "get kv/foo --rev=1 -w json",
        'put "" x',
        "get",
        "get kv/foo -w table",
        "get kv/foo -w bogus",
    )


def test_del_prints_the_same_as_with_etcd(twins: Twins) -> None:
    """Compare the output of `del` (spec/tools.md case 4)."""
    twins.run(
        *(f"put del/{n} v{n}" for n in range(6)),
        "del del/0",
        "del del/0",
        "del del/1 --prev-kv",
        "del del/2 del/4 --range --prev-kv -w json",
        "del del/ --prefix --prev-kv",
        "del del/ --prefix -w fields",
        "get del/ --prefix",
    )


def test_txn_prints_the_same_as_with_etcd(twins: Twins) -> None:
    """Compare the output of `txn` (spec/tools.md case 6)."""
    twins.run("put txn/a 1")
    script = b'mod("txn/a") > "0"\n\nput txn/b 2\nget txn/a\nget txn/ --prefix\n\nput txn/c 3\n\n'
    twins.run("txn", "txn -w json", "txn -w fields", "txn -i", stdin=script)
    for comparison in (
        b'value("txn/a") = "1"',
        b'value("txn/a") != "1"',
        b'create("txn/a") < "1"',
        b'ver("txn/none") = "0"',
        b'val("txn/none") = ""',
    ):
        twins.run("txn", stdin=comparison + b"\n\nput txn/a 1\n\nget txn/a\ndel txn/zz\n\n")
    twins.run("txn", stdin=b'bogus("txn/a") > "0"\n\n\n\n')
    twins.run("txn", stdin=b"\nput txn/d 1\nput txn/d 2\n\n\n")


def test_watch_of_past_events_prints_the_same_as_with_etcd(twins: Twins) -> None:
    """Compare the output of `watch` for past events, in every format and with a command that runs
    for each event (spec/tools.md case 7)."""
    revision = twins.revision() + 1
    twins.run("put watch/a 1", "put watch/a 2", "put watch/b 3", "del watch/a")
    received = twins.until(f"watch watch/ --prefix --rev={revision}", "DELETE\nwatch/a\n\n")
    assert received.stdout.startswith("PUT\nwatch/a\n1\nPUT\nwatch/a\n2\n")
    twins.until(
        f"watch watch/ --prefix --prev-kv --rev={revision}", "DELETE\nwatch/a\n2\nwatch/a\n\n"
    )
    twins.until(f"watch watch/a watch/b --rev={revision} -w json", '"type":1')
    twins.until(
        f"watch watch/a --prev-kv --rev={revision} -w fields", '"Value" : ""\n"Lease" : 0\n'
    )
    run = "sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE'"
    twins.until(f"watch watch/ --prefix --rev={revision} -- {run}", '"DELETE" "watch/a"')
    interactive = f"watch watch/b --rev={revision}\n".encode()
    twins.until("watch -i", "watch/b\n3\n", stdin=interactive)


def test_watch_of_later_events_prints_the_same_as_with_etcd(twins: Twins) -> None:
    revision = twins.revision() + 1
    for ctl in twins.both:
        process = ctl.popen(f"watch live/ --prefix --rev={revision}")
        try:
            ctl.run("put live/a now")
            assert wait_for_output(process, b"now\n", SECONDS_MAX) == b"PUT\nlive/a\nnow\n"
        finally:
            ctl.interrupt(process)


def test_lease_commands_print_the_same_as_with_etcd(twins: Twins) -> None:
    """Compare the output of the `lease` commands (spec/tools.md case 10)."""
    twins.capture("lease", r"lease ([0-9a-f]{16}) granted", "lease grant 3600")
    twins.run(
        "put lease/a 1 --lease={lease}",
        "put lease/b 1 --lease={lease}",
        "put lease/b 1",
        "lease list",
        "lease timetolive {lease}",
        "lease timetolive {lease} --keys",
        "lease timetolive {lease} --keys -w fields",
        "lease keep-alive {lease} --once",
        "lease keep-alive {lease} --once -w json",
        "lease revoke {lease}",
        "get lease/ --prefix",
        "lease revoke {lease}",
        "lease timetolive {lease}",
        "lease keep-alive {lease} --once",
        "put lease/c 1 --lease={lease}",
        "lease timetolive zz",
        "lease grant x",
    )
    twins.capture("second", r"lease ([0-9a-f]{16}) granted", "lease grant 0")
    for ctl in twins.both:  # it gets the shortest TTL
        wait_until(lambda c=ctl: "SECOND" not in c.run("lease list").stdout, SECONDS_MAX, "expiry")
    twins.run("lease revoke {second}", "lease list")


def test_etcdctl_put_reads_its_value_from_stdin(twins: Twins) -> None:
    twins.run("put stdin/a", stdin=b"line one\nline two\n")
    twins.run("put stdin/b -- -dashed", "get stdin/ --prefix -w json")


def test_compaction_command_prints_the_same_as_with_etcd(fresh: Twins) -> None:
    """Covers valid, repeated and invalid revisions (spec/tools.md cases 8 and 9)."""
    fresh.run("put compact/a 1", "put compact/a 2", "put compact/a 3")
    revision = fresh.revision()
    fresh.run(
        f"compaction {revision - 1}",
        f"compaction {revision - 1}",
        f"compact {revision} --physical",
        "compaction 1000000",
        "compaction abc",
        f"get compact/a --rev={revision - 1}",
        f"get compact/a --rev={revision}",
        "watch compact/a --rev=2",
        "endpoint hashkv",
    )


def test_member_commands_print_the_same_as_with_etcd(twins: Twins) -> None:
    """The cluster has one voter and one learner (spec/tools.md case 11)."""
    twins.run("member list", "member list -w json", "member list -w table", "member list -w fields")
    add = "member add second --learner --peer-urls=http://127.0.0.1:9"
    twins.capture("second", r"Member +([0-9a-f]+) added", add)
    twins.run(
        "member list",
        "member promote {second}",
        # Updating a learner is left out: 3.4 and 3.5.1 then forget that it is a learner, although
        # only its URLs should change (spec/cluster.md §3.3).
        "member update 1234 --peer-urls=http://127.0.0.1:8",
        "member update {second}",
        "member remove {second}",
        "member list",
        "member remove zz",
        "member remove 1234",
        "member add x",
        add.replace("--peer-urls=http://127.0.0.1:9", "--peer-urls=bad"),
    )


def test_endpoint_commands_print_the_same_as_with_etcd(twins: Twins) -> None:
    """Covers `endpoint health` and `endpoint status` (spec/tools.md cases 12 and 13)."""
    twins.run("endpoint health", "endpoint health --cluster")
    twins.run("endpoint status -w fields", "move-leader zz")
    if isinstance(twins.subject, Kvctl):
        twins.run("endpoint status", "endpoint status --cluster")
        return
    for ctl in twins.both:
        columns = ctl.run("endpoint status").stdout.split(", ")
        assert columns[:2] == ["ENDPOINT", "MEMBER"]
        assert "SIZE, true, false" in ", ".join(columns)  # the leader, and no learner


@pytest.mark.parametrize("fresh", ["3.7", "kvctl"], indirect=True)
def test_downgrade_commands_print_the_same_as_with_etcd(fresh: Twins) -> None:
    for ctl in fresh.both:
        wait_until(
            lambda c=ctl: c.run("downgrade validate 3.6").status == 0, SECONDS_MAX, "a version"
        )
    fresh.run("downgrade validate 3.5", "downgrade cancel")
    fresh.run("downgrade enable 3.6")


def test_move_leader_to_an_unknown_member_prints_the_same_as_with_etcd(twins: Twins) -> None:
    """Leadership is transferred by ID (spec/maintenance.md L2)."""
    twins.run("move-leader 1234")


def test_alarm_commands_print_the_same_as_with_etcd(twins: Twins) -> None:
    """Lists and disarms a NOSPACE alarm, and writes while it is active (spec/tools.md case 25)."""
    twins.run("alarm list", "alarm disarm")
    for ctl in twins.both:
        driver = Driver(ctl.server.endpoint)
        raise_alarm = rpc.AlarmRequest(action=1, memberID=77, alarm=rpc.NOSPACE)
        driver.do_call(MAINTENANCE + "Alarm", raise_alarm.SerializeToString())
        driver.close()
    twins.run(
        "alarm list", "put alarm/a 1", "lease grant 50", "get alarm/a", "alarm disarm", "alarm list"
    )
    twins.run("put alarm/a 1")


def test_check_datascale_prints_the_same_as_with_etcd(fresh: Twins) -> None:
    """`check datascale` reads the resident memory from /metrics (spec/observability.md §2.7)."""
    received = []
    for ctl in fresh.both:
        answer = ctl.run("check datascale --load s --auto-compact --auto-defrag")
        received.append((answer.status, re.sub(r"\r[^\n]*", "", answer.stdout)))
    assert received[0] == received[1]
    assert "PASS: Approximate system memory used : SIZE" in received[0][1]
    fresh.run("get --prefix /etcdctl-check")


def test_defrag_command_prints_the_same_as_with_etcd(fresh: Twins) -> None:
    fresh.run("put a 1", "put a 2", "compaction 3 --physical", "defrag", "get a", "endpoint hashkv")


def test_lock_command_prints_the_same_as_with_etcd(fresh: Twins) -> None:
    """The second lock waits for the first (spec/tools.md test case 21)."""
    fresh.run("lock l1 -- sh -c 'echo got $ETCD_LOCK_KEY; exit 3'", "lock l1 true")
    for ctl in fresh.both:
        first = ctl.popen("lock --ttl 600 l2")
        second = None
        try:
            wait_for_output(first, b"l2/", SECONDS_MAX)
            second = ctl.popen("lock --ttl 600 l2")
            wait_until(
                lambda c=ctl: c.run("get l2/ --prefix --keys-only").stdout.count("l2/") == 2,
                SECONDS_MAX,
                "a waiter",
            )
            assert second.poll() is None
            ctl.interrupt(first)
            wait_for_output(second, b"l2/", SECONDS_MAX)
            # etcdctl lets the first lease expire (spec/concurrency.md case 22); kvctl revokes it.
            leases = len(re.findall("^[0-9a-f]{16}$", listed(ctl, "lease list"), re.MULTILINE))
            assert leases == 1 if isinstance(ctl, Kvctl) else leases >= 2
        finally:
            for process in (first, second):
                if process is not None:
                    ctl.interrupt(process)


def listed(ctl: Ctl, command: str) -> str:
    """Run a command and return its raw output, in which IDs are not replaced."""
    process = ctl.popen(command)
    return process.communicate(timeout=SECONDS_MAX)[0].decode()


def test_etcdctl_elect_listen_prints_every_new_leader(fresh: Twins) -> None:
    """A listener is notified of the next leader as well (spec/concurrency.md case 23)."""
    for ctl in fresh.both:
        with contextlib.ExitStack() as ends:

            def started(command: str, ctl: Ctl = ctl, ends: contextlib.ExitStack = ends) -> Any:
                process = ctl.popen(command)
                ends.callback(ctl.interrupt, process)
                return process

            first = started("elect e2 p1")
            wait_for_output(first, b"p1\n", SECONDS_MAX)
            listening = started("elect -l e2")
            received = wait_for_output(listening, b"p1\n", SECONDS_MAX)
            started("elect e2 p2")
            wait_until(
                lambda c=ctl: c.run("get e2/ --prefix --keys-only").stdout.count("e2/") == 2,
                SECONDS_MAX,
                "a second candidate",
            )
            ctl.interrupt(first)
            received += wait_for_output(listening, b"p2\n", SECONDS_MAX)
            assert ctl.normalize(received) == "e2/LEASE\np1\ne2/LEASE\np2\n"


def test_elect_command_prints_the_same_as_with_etcd(fresh: Twins) -> None:
    """One client campaigns, and another one observes the leader (spec/tools.md case 22)."""
    for ctl in fresh.both:
        leader = ctl.popen("elect e1 p1")
        try:
            received = wait_for_output(leader, b"p1\n", SECONDS_MAX)
            assert ctl.normalize(received) == "e1/LEASE\np1\n"
            assert ctl.until("elect -l e1", "p1\n").stdout == "e1/LEASE\np1\n"
        finally:
            ctl.interrupt(leader)
        wait_until(
            lambda c=ctl: not c.run("get e1/ --prefix").stdout, SECONDS_MAX, "the leader resigned"
        )


def test_make_mirror_copies_keys_to_another_prefix(fresh: Twins) -> None:
    """Mirrors to a second prefix of the same member (spec/tools.md test case 18)."""
    fresh.run("put mirror/a 1", "put mirror/b 2")
    for ctl in fresh.both:
        target = ctl.server.endpoint
        process = ctl.popen(f"make-mirror --prefix mirror/ --dest-prefix copy/ {target}")

        def copied(ctl: Ctl = ctl) -> str:
            return ctl.run("get copy/ --prefix").stdout

        try:
            wait_until(lambda: copied() == "copy/a\n1\ncopy/b\n2\n", SECONDS_MAX, "the base copy")
            ctl.run("put mirror/c 3")
            ctl.run("del mirror/a")
            wait_until(lambda: copied() == "copy/b\n2\ncopy/c\n3\n", SECONDS_MAX, "later changes")
        finally:
            ctl.interrupt(process)


@pytest.mark.parametrize("fresh", releases("3.4"), indirect=True)  # later ones use etcdutl
def test_snapshot_saved_from_keydeck_can_be_restored_into_etcd(
    fresh: Twins, tmp_path: Path
) -> None:
    """A backup of Keydeck restored into etcd has the same keys and hash (spec/bbolt.md §6)."""
    fresh.run("put snapshot/a 1", "put snapshot/a 2", "del snapshot/none")
    hashes = []
    for number, ctl in enumerate(fresh.both):
        path = tmp_path / f"{number}.db"
        saved = ctl.run(f"snapshot save {path}")
        assert saved.status == 0, saved
        assert path.stat().st_size % 512 == 32
        status = ctl.run(f"snapshot status {path} -w fields")
        assert status.status == 0, status
        revision = fresh.revision()
        assert f'"Revision" : {revision}\n' in status.stdout
        hashes.append(_hash_after_restore(ctl, path, tmp_path / f"restored-{number}"))
    assert hashes[0] == hashes[1]


def _hash_after_restore(ctl: Ctl, snapshot: Path, data: Path) -> tuple[int, bytes]:
    """Restore with etcdctl and start a real etcd; returns HashKV and all keys."""
    server = etcd_server(etcd_release("3.5"), data / "data")
    data.mkdir()
    peer = "http://127.0.0.1:1"
    restored = ctl.run(
        f"snapshot restore {snapshot} --data-dir {data / 'data'} --name default"
        f" --initial-cluster default={peer} --initial-advertise-peer-urls {peer}"
    )
    assert restored.status == 0, restored
    with running(server):
        driver = Driver(server.endpoint)
        hashed = rpc.HashKVResponse.FromString(driver.do_call(MAINTENANCE + "HashKV", b"")[2])
        read = rpc.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
        reply = rpc.RangeResponse.FromString(driver.do_call(KV + "Range", read)[2])
        driver.close()
    reply.ClearField("header")
    return hashed.hash, reply.SerializeToString()


def test_argument_errors_and_version_print_the_same_as_with_etcd(twins: Twins) -> None:
    """Argument errors and the version come from the client, without a server."""
    twins.run("get a b --prefix", "bogus", "del", "lease revoke zz")
    if not isinstance(twins.subject, Kvctl):
        twins.run("version")
