"""A session with the Python client `etcd3` that prints its results: `python etcd3_session.py PORT`.

It needs its own process, because that client registers the same protobuf names as `kvserver.proto`
and requires protobuf's pure-Python implementation. The output doesn't depend on IDs or time.
"""

from __future__ import annotations

import io
import os
import queue
import sys

import etcd3
from etcd3 import exceptions


def keys_and_values(client: etcd3.Etcd3Client) -> None:
    print("put", client.put("s/a", "1") is not None)
    response = client.put("s/a", "2", prev_kv=True)
    print("previous", response.prev_kv.value, response.prev_kv.version)
    client.put("s/b", b"\x00\xff")
    value, meta = client.get("s/a")
    print("get", value, meta.key, meta.version, meta.lease_id)
    print("absent", client.get("s/none"))
    print("serializable", client.get("s/a", serializable=True)[0])
    pairs = [(v, m.key) for v, m in client.get_prefix("s/", sort_order="descend")]
    print("prefix", pairs)
    print("range", [m.key for _, m in client.get_range("s/a", "s/b")])
    print("keys only", [(v, m.key) for v, m in client.get_prefix("s/", keys_only=True)])
    print("count", client.get_prefix_response("s/", count_only=True).count)
    print("all", len(list(client.get_all(sort_order="ascend", sort_target="mod"))))
    print("if absent", client.put_if_not_exists("s/a", "x"), client.put_if_not_exists("s/c", "x"))
    print("replace", client.replace("s/a", "2", "3"), client.replace("s/a", "2", "4"))
    print("delete", client.delete("s/c"), client.delete("s/c"))
    print("delete prefix", client.delete_prefix("s/").deleted)


def transactions(client: etcd3.Etcd3Client) -> None:
    client.put("t/a", "1")
    transactions = client.transactions
    for wanted in ("1", "2"):
        succeeded, responses = client.transaction(
            compare=[transactions.value("t/a") == wanted, transactions.version("t/a") > 0],
            success=[transactions.put("t/b", "yes"), transactions.get("t/b")],
            failure=[transactions.delete("t/a"), transactions.get("t/a")],
        )
        kinds = [
            type(r).__name__ if not isinstance(r, list) else r[0][0] if r else [] for r in responses
        ]
        print("txn", succeeded, kinds)
    nested = transactions.txn([transactions.create("t/z") == 0], [transactions.put("t/z", "n")], [])
    succeeded, responses = client.transaction(compare=[], success=[nested], failure=[])
    print("nested", succeeded, responses[0].response_txn.succeeded, client.get("t/z")[0])


def leases(client: etcd3.Etcd3Client) -> None:
    lease = client.lease(600, lease_id=4242)
    print("lease", lease.id, lease.ttl, lease.granted_ttl)
    client.put("l/a", "1", lease=lease)
    print("leased", client.get("l/a")[1].lease_id, lease.keys)
    print("refreshed", [r.TTL for r in lease.refresh()])
    print("remaining", 0 < lease.remaining_ttl <= 600)
    lease.revoke()
    print("revoked", client.get("l/a")[0])
    try:
        client.revoke_lease(4242)
    except Exception as error:
        print("revoked again", type(error).__name__)


def locks(client: etcd3.Etcd3Client) -> None:
    lock = client.lock("l1", ttl=60)
    print("acquired", lock.acquire(timeout=60), lock.is_acquired())
    # Waiting for a held lock fails in this client with current releases of tenacity.
    print("released", lock.release(), lock.is_acquired())
    with client.lock("l1", ttl=60) as held:
        print("held", held.is_acquired())


def watches(client: etcd3.Etcd3Client) -> None:
    revision = client.put("w/a", "0").header.revision
    client.put("w/a", "1")
    client.delete("w/a")
    events, cancel = client.watch_prefix("w/", start_revision=revision, prev_kv=True)
    for _, event in zip(range(3), events, strict=False):
        print("event", type(event).__name__, event.key, event.value, event.mod_revision - revision)
    cancel()
    got: queue.Queue[bytes] = queue.Queue()
    watch_id = client.add_watch_callback(
        "w/b", lambda response: [got.put(event.value) for event in response.events]
    )
    client.put("w/b", "live")
    print("live", got.get(timeout=60))
    client.cancel_watch(watch_id)


def maintenance(client: etcd3.Etcd3Client) -> None:
    status = client.status()
    print("status", status.leader.name, status.db_size > 0, status.raft_term >= 1)
    print("members", [(m.name, len(m.client_urls), len(m.peer_urls)) for m in client.members])
    print("hash", isinstance(client.hash(), int))
    revision = client.put("m/a", "1").header.revision
    client.put("m/a", "2")
    client.compact(revision + 1, physical=True)
    try:
        client.compact(revision)
    except Exception as error:
        print("compacted", type(error).__name__)
    client.defragment()
    print("after defragmentation", client.get("m/a")[0])
    image = io.BytesIO()
    client.snapshot(image)
    print("snapshot", len(image.getvalue()) % 512)
    print("alarms", [a.alarm_type for a in client.create_alarm()])
    try:
        client.put("m/b", "1")
    except Exception as error:
        print("under alarm", type(error).__name__)
    print("listed", [a.alarm_type for a in client.list_alarms()])
    print("disarmed", [a.alarm_type for a in client.disarm_alarm()], list(client.list_alarms()))
    print("put again", client.put("m/b", "1").header.revision - revision)


def main() -> None:
    client = etcd3.client(host="127.0.0.1", port=int(sys.argv[1]), timeout=60)
    for part in (keys_and_values, transactions, leases, locks, watches, maintenance):
        print("==", part.__name__)
        part(client)
    client.close()
    try:
        etcd3.client(host="127.0.0.1", port=1, timeout=2).get("x")
    except exceptions.ConnectionFailedError:
        print("no server", True)


if __name__ == "__main__":
    main()
    # The library's watch thread fails after `close`. If it is printing that while the interpreter
    # shuts down, the process aborts.
    sys.stdout.flush()
    os._exit(0)
