"""Scripts of etcdctl commands for keys, watches and leases. They run against members and
proxies."""

from __future__ import annotations

from tests.compat.etcdctl import Twins
from tests.support.servers import wait_for_output, wait_until

SECONDS_MAX = 120
"""Timeout that only a hanging test reaches."""


def put_and_get(twins: Twins) -> None:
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


def delete(twins: Twins) -> None:
    """Compare the output of `del` (spec/tools.md case 4)."""
    twins.run(
        *(f"put del/{n} v{n}" for n in range(6)),
        "del del/0",
        "del del/0",
        "del del/1 --prev-kv",
        "del del/2 del/4 --prev-kv -w json",
        "del del/ --prefix --prev-kv",
        "del del/ --prefix -w fields",
        "get del/ --prefix",
    )


def transactions(twins: Twins) -> None:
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


def watch(twins: Twins) -> None:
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


def watch_later_events(twins: Twins) -> None:
    revision = twins.revision() + 1
    for ctl in twins.both:
        process = ctl.popen(f"watch live/ --prefix --rev={revision}")
        try:
            ctl.run("put live/a now")
            assert wait_for_output(process, b"now\n", SECONDS_MAX) == b"PUT\nlive/a\nnow\n"
        finally:
            ctl.interrupt(process)


def leases(twins: Twins) -> None:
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


SCRIPTS = (put_and_get, delete, transactions, watch, watch_later_events, leases)
