"""The Changes service: what a team learns about authors, and which accounts are recorded."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial

import pytest

from kvserver.admin.fan_out import fan_out
from kvserver.admin.history.changes_service import read_authors
from kvserver.client import CallFailed, Client
from kvserver.client.txn import Put, Txn, txn_request
from kvserver.errors import Code
from kvserver.proto.changes_pb2 import Author, AuthorsRequest
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.integration

READ, WRITE, READWRITE = range(3)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    """The user shop may use /shop/, read the key /shared, and only write /inbox/."""
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("changes"), flags=[FAST_HASHES]) as [one]:
        with one.client() as client:
            admin = AuthAdmin(client)
            grants = [(READ, b"/shared", b""), (WRITE, b"/inbox/", b"/inbox0")]
            admin.role("shop", (READWRITE, b"/shop/", b"/shop0"), *grants)
            admin.user("shop", "shop")
            admin.enable(password="pw")
        yield one


def client_of(member: ServerProcess, user: str) -> Client:
    return Client(member.client_url, user=user, password="pw", timeout_seconds=60)


@pytest.fixture
def root(member: ServerProcess) -> Iterator[Client]:
    with client_of(member, "root") as client:
        yield client


@pytest.fixture
def shop(member: ServerProcess) -> Iterator[Client]:
    with client_of(member, "shop") as client:
        yield client


def authors(client: Client, *revisions: int, times_only: bool = False) -> dict[int, Author]:
    ask = partial(fan_out, client, client.config.endpoints, lambda s: s.changes.Authors, seconds=60)
    return read_authors(ask, revisions, times_only=times_only)


def put(client: Client, *keys: str) -> int:
    """Write the keys in one revision, and return it."""
    request = txn_request(Txn((), tuple(Put(key.encode(), b"v") for key in keys)))
    return client.write(lambda stubs: stubs.kv.Txn, request).header.revision


def test_team_gets_exactly_the_revisions_that_changed_a_readable_key(root, shop) -> None:
    own = ["/shop/", "/shop/a", "/shared"]
    foreign = ["/shop", "/shop0", "/shop-eu/a", "/shared/a", "/inbox/a", "/bank/a"]
    rng = random.Random(1)
    is_own = {}
    for _ in range(100):
        keys = rng.sample(own + foreign, rng.randint(1, 2))
        is_own[put(root, *keys)] = not set(keys).isdisjoint(own)
        if rng.random() < 0.3:
            is_own[root.delete(keys[0]).header.revision] = keys[0] in own
    complete = authors(root, *is_own)
    assert all(author.address for author in complete.values()) and len(complete) == len(is_own)
    assert authors(shop, -1, 0, *is_own, 2**63 - 1) == {
        revision: Author(
            revision=revision,
            time=author.time,
            user="root",
            request=author.request,
            is_address_hidden=True,
        )
        for revision, author in complete.items()
        if is_own[revision]
    }


def test_own_key_is_found_at_the_end_of_a_large_deletion(root, shop) -> None:
    def fill() -> None:
        for batch in range(20):
            put(root, *(f"/large/{batch}/{number}" for number in range(128)))

    fill()
    foreign = root.delete("/large/", prefix=True).header.revision
    fill()
    put(root, "/shop/last")
    mixed = root.delete("/large/", "/shop0").header.revision
    assert list(authors(shop, foreign, mixed)) == [mixed]


def test_team_gets_only_the_time_of_another_revision(root, shop) -> None:
    revision = put(root, "/bank/a")
    time = authors(root, revision)[revision].time
    assert authors(shop, revision, times_only=True) == {
        revision: Author(revision=revision, time=time)
    }


def test_current_version_keeps_its_author_after_a_compaction(root, shop) -> None:
    own, foreign = put(root, "/shop/old"), put(root, "/bank/old")
    root.compact(put(root, "/bank/new"), physical=True)
    assert list(authors(shop, own, foreign)) == [own]


def test_team_can_tell_an_expired_lease_from_one_that_root_revoked(root, shop) -> None:
    lease = root.grant_lease(600).ID
    root.put("/shop/leased", "v", lease=lease)
    revoked = root.revoke_lease(lease).header.revision
    root.put("/shop/leased", "v", lease=root.grant_lease(2).ID)
    wait_until(lambda: not root.range("/shop/leased").kvs, 60, "the lease expires")
    expired = root.revision()
    found = authors(shop, revoked, expired)
    assert (found[revoked].user, found[expired].user) == ("root", "")


def test_authors_follow_the_current_permissions(member, root) -> None:
    AuthAdmin(root).user("temp", "shop")
    revision = put(root, "/shop/a")
    with client_of(member, "temp") as temp:
        assert authors(temp, revision)
        root.revoke_role("temp", "shop")
        assert not authors(temp, revision)


@pytest.mark.parametrize("times_only", [False, True])
def test_anonymous_client_gets_nothing(member, root, times_only: bool) -> None:
    revision = put(root, "/shop/a")
    with member.client() as anonymous, pytest.raises(CallFailed, match="user name is empty"):
        authors(anonymous, revision, times_only=times_only)


def test_flood_of_lookups_is_refused_without_affecting_root(root, shop) -> None:
    for _ in range(200):
        newest = put(root, "/bank/a")
    transport = shop.transport
    request = AuthorsRequest(revisions=range(newest - 200, newest))
    start = partial(
        transport.start_call, transport.endpoint, lambda s: s.changes.Authors, request, 60
    )
    metadata = transport.metadata()
    calls = [start(metadata) for _ in range(300)]
    assert authors(root, newest)
    assert {call.code().value[0] for call in calls} == {Code.OK, Code.RESOURCE_EXHAUSTED}
    assert authors(shop, put(root, "/shop/a"))


def test_accounts_on_one_connection_stay_apart(root, shop) -> None:
    accounts = ["alice", "", "DOMAIN\\zoë 100%41", "alice", "😀" * 150]
    revisions = [put(root.with_options(account=account), "/shop/a") for account in accounts]
    expected = [f"root (for {account})" if account else "root" for account in accounts]
    for reader in (root, shop):
        found = authors(reader, *revisions)
        assert [found[revision].user for revision in revisions] == expected


def test_account_is_sent_to_a_named_member_and_shortened(root) -> None:
    writer = root.with_options(account="a" * 5000).with_options(endpoint=root.transport.endpoint)
    revision = put(writer, "/shop/a")
    assert authors(root, revision)[revision].user == f"root (for {'a' * 150})"


def test_account_of_a_limited_user_is_ignored(root, shop) -> None:
    revision = put(shop.with_options(account="alice"), "/shop/a")
    assert authors(root, revision)[revision].user == "shop"
