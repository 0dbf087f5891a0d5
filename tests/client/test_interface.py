"""The public methods of both clients, against Keydeck and etcd."""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import pickle
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from kvserver.admin.snapshot_files import backup_status
from kvserver.client import (
    AsyncClient,
    CallFailed,
    Client,
    Code,
    Compacted,
    Compare,
    Delete,
    Denied,
    Event,
    Get,
    LockLost,
    Put,
)
from kvserver.client.waiting import run
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""


@pytest.fixture(scope="module", params=kinds("3.4"))
def server(request, tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("interface")
    with running_cluster(request.param, directory, flags=["--bcrypt-cost=4"]) as [member]:
        yield member


@pytest.fixture
def etcd(server: ServerProcess, connect) -> Client:
    return connect(server.client_url)


@pytest.fixture
def key() -> str:
    return f"ключ-{uuid.uuid4()}"


def test_both_clients_have_the_same_methods_and_parameters() -> None:
    def methods(kind: type) -> dict[str, list[inspect.Parameter]]:
        found = inspect.getmembers(kind, inspect.isfunction)
        return {
            n: [*inspect.signature(f, eval_str=True).parameters.values()]
            for n, f in found
            if n[0] != "_"
        }

    blocking = methods(Client)
    assert blocking == methods(AsyncClient)


def test_value_is_stored_read_and_deleted(etcd: Client, key: str) -> None:
    assert etcd.get(key) is None
    first = etcd.put(key, "é").header.revision
    assert etcd.put(key, b"\xff", prev_kv=True).prev_kv.value == "é".encode()
    assert (etcd.get(key).value, etcd.get(key).version) == (b"\xff", 2)
    assert etcd.get(key, revision=first).value == "é".encode()
    assert etcd.delete(key).deleted == 1
    assert etcd.get(key, serializable=True) is None


def test_range_sorts_limits_and_counts(etcd: Client, key: str) -> None:
    for name in "bca":
        etcd.put(f"{key}/{name}", name)
    newest = etcd.range(key, prefix=True, sort_by="mod", descending=True, limit=2)
    assert ([kv.value for kv in newest.kvs], newest.count, newest.more) == ([b"a", b"c"], 3, True)
    assert [kv.value for kv in etcd.range(f"{key}/a", f"{key}/c").kvs] == [b"a", b"b"]
    assert etcd.delete(key, prefix=True).deleted == 3


def test_invalid_arguments_delete_nothing(etcd: Client, key: str) -> None:
    etcd.put(key, "v")
    with pytest.raises(TypeError, match="str or bytes, not NoneType"):
        etcd.delete(None, prefix=True)
    with pytest.raises(ValueError, match="either a prefix or an end"):
        etcd.delete(key, "z", prefix=True)
    with pytest.raises(CallFailed, match="key is not provided"):
        etcd.delete("", b"\0")
    with pytest.raises(ValueError, match="invalid comparison"):
        etcd.txn([Compare(key, "value", ">=", "v")], [Delete(key)])
    assert etcd.get(key).value == b"v"


def test_iteration_reads_all_pages_at_one_revision(etcd: Client, key: str) -> None:
    for number in range(5):
        etcd.put(f"{key}/{number}", "old")
    keys = etcd.iterate(key, page_keys=2)
    first = next(keys)
    etcd.put(f"{key}/4", "new")
    etcd.put(f"{key}/5", "new")
    etcd.delete(f"{key}/3")
    assert [kv.value for kv in (first, *keys)] == [b"old"] * 5


def test_iteration_that_is_compacted_raises(etcd: Client, key: str) -> None:
    etcd.txn(then=[Put(f"{key}/1", ""), Put(f"{key}/2", "")])
    keys = etcd.iterate(key, page_keys=1)
    next(keys)
    etcd.compact(etcd.put(key, "").header.revision)
    with pytest.raises(Compacted) as caught:
        next(keys)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), str(copy)) == (Compacted, str(caught.value))


def test_iteration_reads_values_that_exceed_a_response(server, connect, key: str) -> None:
    etcd = connect(server.client_url, receive_bytes_max=100_000)
    sizes = [1] * 30 + [60_000] * 3 + [1] * 5
    etcd.txn(then=[Put(f"{key}/{n:02}", bytes(size)) for n, size in enumerate(sizes)])
    assert [len(kv.value) for kv in etcd.iterate(key)] == sizes


def test_iteration_shrinks_a_page_that_times_out(etcd: Client, key: str, monkeypatch) -> None:
    real, limits, keys_max = AsyncClient.range, [], 2

    async def slow_range(self, *keys, limit: int, **options):
        limits.append(limit)
        if limit > keys_max:
            raise CallFailed(Code.DEADLINE_EXCEEDED, "", "", was_sent=True)
        return await real(self, *keys, limit=limit, **options)

    etcd.txn(then=[Put(f"{key}/{n}", "") for n in range(5)])
    monkeypatch.setattr(AsyncClient, "range", slow_range)
    assert len([*etcd.iterate(key)]) == 5
    assert limits[:2] == [20, 2] and limits[2] <= 3
    keys_max = 0
    with pytest.raises(CallFailed):
        next(etcd.iterate(key))


def test_blocking_methods_do_not_look_like_coroutines_to_mock() -> None:
    assert not inspect.iscoroutinefunction(inspect.unwrap(Client.put))
    assert "lease" in inspect.signature(Client.put).parameters


def test_transaction_runs_one_branch(etcd: Client, key: str) -> None:
    def create(value: str):
        return etcd.txn([Compare(key, "version", "=", 0)], [Put(key, value)], [Get(key)])

    assert create("first").succeeded
    compared = etcd.txn([Compare(key, "value", "==", "first")])
    assert compared.succeeded and not compared.responses
    second = create("second")
    assert not second.succeeded
    assert second.responses[0].response_range.kvs[0].value == b"first"
    assert etcd.txn([Compare(key, "value", "=", "first")], [Delete(key, prefix=True)]).succeeded
    assert etcd.get(key) is None


def test_lease_outlives_its_ttl_and_ends_with_its_block(etcd: Client, key: str) -> None:
    with etcd.lease(4) as lease:
        etcd.put(key, "v", lease=lease.id)
        assert not lease.wait_lost(lease.ttl_seconds + 1)
        assert etcd.get_lease(lease.id, keys=True).keys == [key.encode()]
        assert lease.id in [listed.ID for listed in etcd.list_leases().leases]
    assert etcd.get(key) is None
    assert etcd.renew_lease(lease.id).TTL == 0


def test_put_accepts_a_lease_instead_of_its_id(etcd: Client, key: str) -> None:
    with etcd.lease(600) as lease:
        etcd.put(f"{key}/1", "", lease=lease)
        etcd.txn(then=[Put(f"{key}/2", "", lease)])
        assert [kv.lease for kv in etcd.iterate(key)] == [lease.id, lease.id]


def test_revoked_lease_is_lost(etcd: Client) -> None:
    with etcd.lease(2) as lease:
        etcd.revoke_lease(lease.id)
        assert lease.wait_lost(SECONDS_MAX)


def test_watch_yields_the_changes_after_it_began(etcd: Client, key: str) -> None:
    etcd.put(key, "before")
    with etcd.watch(key, prefix=True, prev_kv=True) as events:
        etcd.put(key, "after")
        etcd.delete(key)
        put, delete = next(events), next(events)
        assert events.get(0.05) is None
        etcd.put(f"{key}/late", "")
        assert next(events).kv.key.endswith(b"/late")
    assert (put.type, put.kv.value, put.prev_kv.value) == (Event.PUT, b"after", b"before")
    assert delete.type == Event.DELETE
    assert list(events) == []


def test_watch_of_compacted_revisions_raises(etcd: Client, key: str) -> None:
    first = etcd.put(key, "1").header.revision
    etcd.compact(etcd.put(key, "2").header.revision)
    with etcd.watch(key, start_revision=first) as events, pytest.raises(Compacted):
        next(events)


def test_closing_the_client_ends_watches_and_calls(etcd: Client, key: str) -> None:
    with etcd.watch(key) as events, ThreadPoolExecutor() as pool:
        etcd.put(key, "")
        next(events)
        rest = pool.submit(list, events)
        etcd.close()
        assert rest.result(SECONDS_MAX) == []
    with pytest.raises(CallFailed, match="the client is closed"):
        etcd.get(key)


@pytest.mark.parametrize("method", ["read", "write"])
def test_call_that_races_with_close_raises_call_failed(etcd: Client, method: str) -> None:
    def close_and_select(stubs):
        run(etcd.transport.close())
        return stubs.kv.Range

    with pytest.raises(CallFailed, match="the client is closed") as caught:
        getattr(etcd, method)(close_and_select, rpc_pb2.RangeRequest(key=b"k"))
    assert not caught.value.is_outcome_unknown


def test_closing_the_client_ends_the_wait_for_a_lock(etcd: Client, server, key: str) -> None:
    def wait() -> None:
        with etcd.lock(key, ttl_seconds=30):
            pytest.fail("the lock is held twice")

    with Client(server.client_url) as holder, ThreadPoolExecutor() as pool:
        holder.put(f"{key}/holder", "")
        waiter = pool.submit(wait)
        wait_until(lambda: holder.range(key, prefix=True).count == 2, SECONDS_MAX, "it waits")
        with pytest.raises(TimeoutError):
            waiter.result(0.3)
        etcd.close()
        assert isinstance(waiter.exception(SECONDS_MAX), CallFailed)
        holder.delete(key, prefix=True)  # or its expiry would disturb a later test


def test_program_that_ends_with_a_lock_and_a_watch_exits(server, key: str) -> None:
    program = f"""
import contextlib, kvserver.client
etcd, stack = kvserver.client.Client({server.client_url!r}), contextlib.ExitStack()
stack.enter_context(etcd.lock({key!r}))
events = etcd.watch({key!r})
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, timeout=SECONDS_MAX
    )
    assert (ended.returncode, ended.stderr) == (0, b"")
    with Client(server.client_url) as etcd:
        etcd.delete(key, prefix=True)  # or its expiry would disturb a later test


def test_infinite_timeout_waits(etcd: Client, key: str) -> None:
    patient = etcd.with_options(timeout_seconds=math.inf)
    with patient.watch(key) as events:
        patient.put(key, "v")
        assert events.get(math.inf).kv.value == b"v"


def test_lock_excludes_others(etcd: Client, key: str) -> None:
    def increment() -> int:
        with etcd.lock(key, ttl_seconds=60) as lock:
            etcd.put(f"{key}-count", str(int(etcd.get(f"{key}-count").value) + 1))
            return lock.revision

    etcd.put(f"{key}-count", "0")
    with ThreadPoolExecutor(4) as pool:
        tokens = [call.result() for call in [pool.submit(increment) for _ in range(12)]]
    assert (etcd.get(f"{key}-count").value, len(set(tokens))) == (b"12", 12)


def test_lock_that_times_out_leaves_the_queue(etcd: Client, key: str) -> None:
    with etcd.lock(key, ttl_seconds=60):
        with pytest.raises(TimeoutError), etcd.lock(key, timeout_seconds=0):
            pytest.fail("the lock is held twice")
        wait_until(lambda: etcd.range(key, prefix=True).count == 1, SECONDS_MAX, "it leaves")


@pytest.mark.usefixtures("frequent_renewals")
def test_lock_whose_key_is_deleted_is_lost(etcd: Client, key: str) -> None:
    with pytest.raises(LockLost), etcd.lock(key, ttl_seconds=600) as lock:
        assert etcd.txn([lock.guard]).succeeded
        etcd.delete(lock.key)
        noticed = lock.wait_lost(SECONDS_MAX), etcd.txn([lock.guard]).succeeded
    assert noticed == (True, False)


def test_waiter_whose_key_is_deleted_joins_the_queue_again(etcd: Client, key: str) -> None:
    def wait() -> bytes:
        with etcd.lock(key, ttl_seconds=600) as lock:
            return etcd.get(lock.key).key

    with ThreadPoolExecutor() as pool:
        with etcd.lock(key, ttl_seconds=600):
            waiter = pool.submit(wait)
            wait_until(lambda: etcd.range(key, prefix=True).count == 2, SECONDS_MAX, "it waits")
            etcd.delete(deleted := etcd.range(key, prefix=True, sort_by="create").kvs[1].key)
        assert waiter.result(SECONDS_MAX) != deleted


def test_election_passes_to_the_next_candidate(etcd: Client, key: str) -> None:
    observed = threading.Event()

    def campaign() -> None:
        with etcd.election(key, "second", ttl_seconds=60):
            observed.wait(SECONDS_MAX)

    leaders = etcd.observe(key)
    assert next(leaders) is etcd.leader(key) is None
    with ThreadPoolExecutor() as pool:
        with etcd.election(key, "first", ttl_seconds=60) as leadership:
            assert next(leaders).value == etcd.leader(key).value == b"first"
            pool.submit(campaign)
            wait_until(lambda: etcd.range(key, prefix=True).count == 2, SECONDS_MAX, "it waits")
            leadership.proclaim("changed")
            assert next(leaders).value == b"changed"
        assert next(leaders).value == b"second"
        observed.set()
    assert next(leaders) is None
    with pytest.raises(LockLost):
        leadership.proclaim("too late")


def test_members_are_added_changed_and_removed(etcd: Client) -> None:
    first, second = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    [voter] = etcd.list_members().members
    assert etcd.update_member(voter.ID, [first]).members[0].peerURLs == [first]
    etcd.delete("absent")  # etcd 3.4 drops a change that directly follows another
    learner = etcd.add_member([second], is_learner=True).member.ID
    etcd.delete("absent")
    try:
        with pytest.raises(CallFailed, match="in sync with leader"):
            etcd.promote_member(learner)
    finally:
        assert len(etcd.remove_member(learner).members) == 1


def test_maintenance_of_one_member(etcd: Client, server: ServerProcess, key: str, tmp_path) -> None:
    member = etcd.with_options(endpoint=server.client_url)
    revision = etcd.put(key, "").header.revision
    before = member.hash_kv(revision).hash
    member.defragment()
    assert member.hash_kv(revision).hash == before
    assert member.status().leader == member.status().header.member_id
    assert not etcd.list_alarms().alarms
    assert not etcd.disarm_alarm(member.status().leader, "NOSPACE").alarms
    with (tmp_path / "backup.db").open("wb") as file:
        member.snapshot(file)
        assert (tmp_path / "backup.db").stat().st_size == file.tell()
    assert backup_status(str(tmp_path / "backup.db")).revision == revision


def test_users_get_what_their_roles_permit(etcd: Client, server: ServerProcess, connect) -> None:
    for name in ("root", "ada"):
        etcd.add_user(name, "old")
        etcd.change_password(name, "pw")
        etcd.add_role(name)
        etcd.grant_role(name, name)
    etcd.grant_permission("ada", "readwrite", "ada/", prefix=True)
    assert (etcd.get_user("ada").roles, len(etcd.get_role("ada").perm)) == (["ada"], 1)
    assert etcd.list_users().users == etcd.list_roles().roles == ["ada", "root"]
    root, ada = (connect(server.client_url, user=name, password="pw") for name in ("root", "ada"))
    etcd.enable_auth()
    try:
        with ada.lock("ada/lock", ttl_seconds=60), ada.watch("ada/", prefix=True) as events:
            ada.put("ada/key", "v")
            assert next(events).kv.value == b"v"
        root.revoke_permission("ada", "ada/", prefix=True)
        for denied in (ada, etcd, connect(server.client_url, user="ada", password="old")):
            with pytest.raises(Denied):
                denied.get("ada/key")
        root.revoke_role("ada", "ada")
    finally:
        root.disable_auth()
        for name in ("root", "ada"):
            etcd.delete_user(name)
            etcd.delete_role(name)


async def test_cancelled_tasks_lose_no_event_and_leave_no_lock(server, key: str) -> None:
    async def hold() -> None:
        async with etcd.lock(key, ttl_seconds=600):
            await asyncio.Event().wait()

    async with AsyncClient(server.client_url) as etcd, etcd.watch(key, prefix=True) as events:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 0.05)
        tasks = [asyncio.create_task(hold()) for _ in range(2)]
        assert [(await anext(events)).type for _ in tasks] == [Event.PUT] * 2
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert [(await anext(events)).type for _ in tasks] == [Event.DELETE] * 2


def test_blocking_objects_outlive_the_event_loop_that_began_them(server, key: str) -> None:
    async def begin() -> None:
        stack.enter_context(lock)
        next(keys), next(leaders)

    with Client(server.client_url) as etcd, ExitStack() as stack:
        etcd.txn(then=[Put(f"{key}-1", ""), Put(f"{key}-2", "")])
        lock, keys = etcd.election(key, "first"), etcd.iterate(f"{key}-", page_keys=1)
        leaders = etcd.observe(key)
        asyncio.run(begin())
        lock.proclaim("second")
        assert (next(leaders).value, len(list(keys))) == (b"second", 1)


def test_asyncio_client_works_on_successive_and_concurrent_loops(server, key: str) -> None:
    async def use(_: object = None) -> None:
        await etcd.put(key, "")
        await asyncio.to_thread(together.wait, SECONDS_MAX)
        assert (await etcd.renew_lease(77)).TTL == 0

    etcd, together = AsyncClient(server.client_url), threading.Barrier(3)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: asyncio.run(use()), range(6)))
    asyncio.run(etcd.close())


def test_child_process_connects_again_unless_its_parent_holds_a_lock(server, key: str) -> None:
    program = f"""
import os, kvserver.client
etcd = kvserver.client.Client({server.client_url!r}, timeout_seconds=60)
kvserver.client.forks.STOP_SECONDS_MAX = 60
with etcd.lock({key!r}, ttl_seconds=60) as released, etcd.watch({key!r}) as closed:
    etcd.put({key!r}, "parent")
if os.fork() == 0:
    with released:
        etcd.put({key!r}, "child")
    os._exit(0)
assert os.wait()[1] == 0 and etcd.get({key!r}).value == b"child"
with etcd.lock({key!r}, ttl_seconds=60) as lock:
    if os.fork() == 0:
        assert lock.is_lost
        try:
            etcd.get({key!r})
        except RuntimeError:
            os._exit(0)
    assert os.wait()[1] == 0 and etcd.get(lock.key)
"""
    subprocess.run([sys.executable, "-c", program], timeout=SECONDS_MAX, check=True)


def test_idle_client_works_with_multiprocessing_subprocess_and_ctrl_c(server, key: str) -> None:
    program = f"""
import multiprocessing, os, signal, subprocess, threading
def settings():
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    return dict(os.environ), handlers, threading.stack_size()
signal.signal(signal.SIGINT, signal.default_int_handler)
before = settings()
from kvserver.client import Client, forks
forks.STOP_SECONDS_MAX = 60
etcd = Client({server.client_url!r}, timeout_seconds=60)
def put(value):
    etcd.put({key!r}, value)
put("parent")
with multiprocessing.get_context("fork").Pool(2) as pool:
    pool.map(put, "abc")
try:
    with etcd.lock({key!r}, ttl_seconds=600) as lock:
        subprocess.run(["true"], check=True)
        signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    assert etcd.get({key!r}).version == 4
etcd.close()
assert settings() == before
"""
    subprocess.run([sys.executable, "-c", program], timeout=SECONDS_MAX, check=True)
    with Client(server.client_url, timeout_seconds=SECONDS_MAX) as etcd:
        assert etcd.range(f"{key}/", prefix=True).count == 0


def test_master_of_uwsgi_gets_no_lock_lease_or_watch(server, key: str, monkeypatch) -> None:
    uwsgi = SimpleNamespace(worker_id=int, mule_id=int, i_am_the_spooler=bool)
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    with Client(server.client_url) as etcd:
        uses = etcd.lock(key).acquire, etcd.lease().acquire, lambda: etcd.watch(key)
        for use in uses:
            with pytest.raises(RuntimeError, match="--lazy-apps"):
                use()
        uwsgi.worker_id = lambda: 1
        assert all(use() for use in uses)
        uwsgi.has_threads = 0
        with pytest.raises(RuntimeError, match="--enable-threads"):
            etcd.watch(key)


def test_child_works_if_only_its_own_fork_hook_is_called(server, key: str) -> None:
    program = f"""
from kvserver.client import Client, forks
etcd = Client({server.client_url!r}, timeout_seconds=60)
forks._after_fork_in_child()
etcd.put({key!r}, "")
"""
    subprocess.run([sys.executable, "-c", program], timeout=SECONDS_MAX, check=True)


def test_waiting_for_a_lock_lets_other_greenlets_run(server, key: str) -> None:
    program = f"""
from gevent import monkey, spawn_later
monkey.patch_all()
from kvserver.client import Client
with Client({server.client_url!r}, timeout_seconds=60) as etcd:
    etcd.put({key!r} + "/holder", "")
    spawn_later(0.5, etcd.delete, {key!r} + "/holder")
    with etcd.lock({key!r}):
        pass
"""
    subprocess.run([sys.executable, "-c", program], timeout=SECONDS_MAX, check=True)


def test_error_has_the_servers_code_and_text(etcd: Client, key: str) -> None:
    with pytest.raises(CallFailed) as caught:
        etcd.put(key, "v", lease=77)
    assert (type(caught.value), caught.value.code) == (CallFailed, Code.NOT_FOUND)
    assert caught.value.message == "etcdserver: requested lease not found"


async def test_polling_a_lease_lets_other_tasks_run(server) -> None:
    async with AsyncClient(server.client_url) as etcd, etcd.lease(600) as lease:
        asyncio.get_running_loop().call_soon((has_run := asyncio.Event()).set)
        assert not await lease.wait_lost(0) and has_run.is_set()


def test_client_works_with_the_python_implementation_of_protobuf(server: ServerProcess) -> None:
    """python-etcd3 needs it, and Alpine has no other."""
    program = f"""
from kvserver.client import Client
with Client("{server.client_url}", timeout_seconds=60) as etcd:
    with etcd.lock("pure-lock"), etcd.watch("pure") as events:
        etcd.put("pure", "python")
        assert events.get(60).kv.value == b"python"
"""
    variables = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    subprocess.run([sys.executable, "-c", program], env=variables, check=True)
