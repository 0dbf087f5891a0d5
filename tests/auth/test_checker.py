"""The order and result of permission checks for every kind of request (spec/auth.md §3, §4, §9)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver import errors
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY, Identity
from kvserver.auth.required_permissions import RequiredPermission, required_permissions
from kvserver.auth.store import NoPasswordUser
from kvserver.proto import rpc_pb2
from kvserver.wire.plain_requests import plain_put, plain_txn
from tests.auth.fakes import AuthSetup, permission

READ, WRITE, READWRITE = 0, 1, 2
Put, Range, Delete = rpc_pb2.PutRequest, rpc_pb2.RangeRequest, rpc_pb2.DeleteRangeRequest
OPS = {Put: "request_put", Range: "request_range", Delete: "request_delete_range"}
OPS[rpc_pb2.TxnRequest] = "request_txn"


def op(request: Any) -> rpc_pb2.RequestOp:
    return rpc_pb2.RequestOp(**{OPS[type(request)]: request})


def txn(*success: Any, failure: tuple[Any, ...] = (), compare: bytes = b"") -> rpc_pb2.TxnRequest:
    request = rpc_pb2.TxnRequest(success=map(op, success), failure=map(op, failure))
    if compare:
        request.compare.add(key=compare)
    return request


def allows(setup: AuthSetup, request: Any, name: str = "u") -> bool:
    try:
        setup.checker.permit(setup.identity(name), request)
    except errors.PermissionDenied:
        return False
    return True


# The order of checks


def test_everything_is_allowed_while_auth_is_disabled() -> None:
    setup = AuthSetup()
    setup.store.disable()
    for check in (setup.checker.permit_admin, setup.checker.permit_user):
        check(NOBODY)
    setup.checker.permit(NOBODY, Put(key=b"zz"))
    setup.checker.permit_keys(NOBODY, True, [b"zz"])


def test_kv_request_is_checked_for_user_then_auth_revision_then_permission() -> None:
    setup = AuthSetup()
    store = setup.store
    put = Put(key=b"zz")
    for anonymous in (NOBODY, Identity("", store.revision), Identity("u", 0)):
        with pytest.raises(errors.UserEmpty):
            setup.checker.permit(anonymous, put)
    with pytest.raises(errors.AuthOldRevision):
        setup.checker.permit(Identity("ghost", store.revision - 1), put)
    with pytest.raises(errors.AuthOldRevision):  # root is no exception
        setup.checker.permit(Identity("root", store.revision - 1), put)
    with pytest.raises(errors.PermissionDenied):
        setup.checker.permit(setup.identity("ghost"), put)
    setup.checker.permit(setup.identity("root"), put)
    with pytest.raises(errors.PermissionDenied):
        setup.checker.permit(setup.identity("u"), put)
    setup.checker.permit(Identity("u", store.revision + 1), Put(key=b"a1"))  # a lagging member


def test_admin_request_is_checked_for_user_name_then_existence_then_root_role() -> None:
    setup = AuthSetup()
    with pytest.raises(errors.UserEmpty):
        setup.checker.permit_admin(NOBODY)
    with pytest.raises(errors.UserNotFound):
        setup.checker.permit_admin(setup.identity("ghost"))
    with pytest.raises(errors.PermissionDenied):
        setup.checker.permit_admin(setup.identity("u"))
    setup.checker.permit_admin(Identity("root", 1))


def test_only_access_to_keys_is_refused_to_unknown_users_and_outdated_credentials() -> None:
    setup = AuthSetup()
    with pytest.raises(errors.UserEmpty):
        setup.checker.permit_user(NOBODY)
    for identity, error in (
        (Identity("u", 1), errors.AuthOldRevision),
        (setup.identity("ghost"), errors.PermissionDenied),
    ):
        setup.checker.permit_user(identity)
        setup.checker.permit_keys(identity, True, [])
        with pytest.raises(error):
            setup.checker.permit_keys(identity, True, [b"a"])
    setup.checker.permit_keys(Identity("root", 1), True, [b"a"])


def test_recreated_user_has_no_old_permissions() -> None:
    """User u is deleted and added again between the proposal and its apply (spec/auth.md §9)."""
    setup = AuthSetup()
    before = setup.identity("u")
    setup.store.delete_user("u")
    setup.store.add_user("u", b"", False)
    setup.store.grant_role("u", "r")
    with pytest.raises(errors.AuthOldRevision):
        setup.checker.permit(before, Put(key=b"a1"))


def test_permission_changes_take_effect_immediately() -> None:
    # Case 16
    setup = AuthSetup()
    assert allows(setup, Put(key=b"a1"))
    setup.store.revoke_permission("r", b"a", b"b")
    assert not allows(setup, Put(key=b"a1"))
    setup.store.grant_permission("r", permission(WRITE, b"a1"))
    assert allows(setup, Put(key=b"a1")) and not allows(setup, Range(key=b"a1"))
    setup.store.revoke_role("u", "r")
    assert not allows(setup, Put(key=b"a1"))


# Requests


def test_case_5_reads_and_writes_require_their_permission() -> None:
    setup = AuthSetup()
    assert allows(setup, Put(key=b"a1")) and not allows(setup, Put(key=b"c1"))
    assert allows(setup, Range(key=b"c1")) and not allows(setup, Range(key=b"zz"))


def test_case_6_adjacent_permissions_are_merged_across_roles() -> None:
    setup = AuthSetup([permission(READ, b"a", b"c")])
    setup.store.add_role("s")
    setup.store.grant_role("u", "s")
    setup.store.grant_permission("s", permission(READ, b"c", b"e"))
    assert allows(setup, Range(key=b"a", range_end=b"e"))
    setup.store.revoke_permission("s", b"c", b"e")
    setup.store.grant_permission("s", permission(READ, b"d", b"e"))
    assert not allows(setup, Range(key=b"a", range_end=b"e"))


def test_case_7_write_permission_does_not_allow_reads() -> None:
    setup = AuthSetup([permission(WRITE, b"k")])
    assert allows(setup, Put(key=b"k")) and allows(setup, Delete(key=b"k"))
    assert not allows(setup, Range(key=b"k"))
    assert not allows(setup, Put(key=b"k", prev_kv=True))
    assert not allows(setup, Delete(key=b"k", prev_kv=True))


def test_case_8_transaction_requires_permissions_for_compares_and_both_branches() -> None:
    setup = AuthSetup()
    assert allows(setup, txn(Put(key=b"a1"), compare=b"c1"))
    assert not allows(setup, txn(Put(key=b"a1"), compare=b"zz"))
    assert not allows(setup, txn(Put(key=b"a1"), failure=(Put(key=b"zz"),)))
    assert not allows(setup, txn(Put(key=b"zz"), failure=(Put(key=b"a1"),)))
    ranged = rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare(key=b"c", range_end=b"d")])
    assert allows(setup, ranged)
    ranged.compare[0].range_end = b"e"
    assert not allows(setup, ranged)


def test_case_9_nested_transactions_require_permissions() -> None:
    setup = AuthSetup([permission(WRITE, b"w"), permission(READWRITE, b"a")])
    assert allows(setup, txn(txn(Put(key=b"a", prev_kv=True), failure=(Put(key=b"w"),))))
    assert not allows(setup, txn(txn(Put(key=b"zz"))))
    assert not allows(setup, txn(failure=(txn(failure=(Put(key=b"zz"),)),)))
    assert not allows(setup, txn(txn(Put(key=b"w", prev_kv=True))))
    assert not allows(setup, txn(txn(compare=b"w")))


def test_case_10_lease_access_requires_permissions_for_its_keys() -> None:
    setup = AuthSetup()
    setup.leases = {7: [b"a1", b"a3", b"zz"], 8: [b"a1", b"a3", b"a4"], 9: []}
    revoke = rpc_pb2.LeaseRevokeRequest
    assert not allows(setup, Put(key=b"a2", lease=7)) and not allows(setup, revoke(ID=7))
    assert not allows(setup, txn(txn(Put(key=b"a2", lease=7))))
    assert allows(setup, Put(key=b"a2", lease=8)) and allows(setup, revoke(ID=8))
    assert allows(setup, Put(key=b"a2", lease=9)) and allows(setup, revoke(ID=9))
    assert allows(setup, Put(key=b"a2", lease=7), "root") and allows(setup, revoke(ID=7), "root")


def test_case_11_time_to_live_and_keep_alive_check_the_keys_of_the_lease() -> None:
    setup = AuthSetup()
    setup.leases = {7: [b"c1", b"zz"], 8: [b"c1"]}
    ask = rpc_pb2.LeaseTimeToLiveRequest
    assert not allows(setup, ask(ID=7, keys=True))
    assert allows(setup, ask(ID=7)) and allows(setup, ask(ID=8, keys=True))
    keep = rpc_pb2.LeaseKeepAliveRequest
    assert not allows(setup, keep(ID=8)) and allows(setup, keep(ID=5))


def test_lease_revocation_requires_the_same_permissions_as_in_etcd() -> None:
    """An expired lease is revoked as root, even if the auth revision has changed since the
    proposal."""
    setup = AuthSetup()
    setup.leases = {7: [b"zz"]}
    before = setup.store.internal_root
    setup.store.add_role("later")
    setup.checker.permit(before, rpc_pb2.LeaseRevokeRequest(ID=7))
    setup.checker.permit(NOBODY, rpc_pb2.LeaseRevokeRequest(ID=8))
    with pytest.raises(errors.UserEmpty):
        setup.checker.permit(NOBODY, rpc_pb2.LeaseRevokeRequest(ID=7))


def test_internal_requests_have_no_user_while_auth_is_disabled() -> None:
    """Entries of a cluster without auth carry no name (spec/raft-wire.md §3)."""
    setup = AuthSetup()
    assert setup.store.internal_root == setup.identity("root")
    setup.store.disable()
    assert setup.store.internal_root == NOBODY


def test_empty_transaction_requires_no_credentials() -> None:
    setup = AuthSetup()
    assert allows(setup, txn()) and allows(setup, txn(txn()))
    setup.checker.permit(NOBODY, txn())


def test_permission_for_one_key_does_not_allow_an_open_ended_watch() -> None:
    setup = AuthSetup([permission(READ, b"k")])
    watch = rpc_pb2.WatchCreateRequest
    assert allows(setup, watch(key=b"k"))
    assert not allows(setup, watch(key=b"k", range_end=b"\x00"))
    assert not allows(setup, watch(key=b"k", range_end=b"l"))


def test_unknown_requests_are_rejected() -> None:
    with pytest.raises(TypeError, match="not defined"):
        AuthSetup().checker.permit(AuthSetup().identity("u"), rpc_pb2.MemberAddRequest())


# Everything at once: random transactions against the list of their leaves

keys = st.sampled_from([b"a", b"b", b"c", b"d"])
ends = st.sampled_from([b"", b"\x00", b"e"])
leaves = st.one_of(
    st.builds(Put, key=keys, prev_kv=st.booleans(), lease=st.integers(0, 2)),
    st.builds(Range, key=keys, range_end=ends),
    st.builds(Delete, key=keys, range_end=ends, prev_kv=st.booleans()),
)
compares = st.builds(rpc_pb2.Compare, key=keys, range_end=ends)
LEASES = {1: [b"a", b"b", b"d"], 2: []}


def _txns(children: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    branch = st.lists(children.map(op), max_size=3)
    return st.builds(
        rpc_pb2.TxnRequest, compare=st.lists(compares, max_size=2), success=branch, failure=branch
    )


txns = st.recursive(leaves, _txns, max_leaves=8)


def required_by_leaves(request: Any) -> Iterator[RequiredPermission]:
    """Yield the permissions that the table in spec/auth.md §3 requires, as a reference
    implementation."""
    stack = [request]
    while stack:
        operation = stack.pop()
        if isinstance(operation, rpc_pb2.TxnRequest):
            stack += [getattr(o, o.WhichOneof("request")) for o in operation.success]
            stack += [getattr(o, o.WhichOneof("request")) for o in operation.failure]
            for compare in operation.compare:
                yield False, compare.key, compare.range_end
            continue
        end = b"" if isinstance(operation, Put) else operation.range_end
        if not isinstance(operation, Range):
            yield True, operation.key, end
        if isinstance(operation, Range) or operation.prev_kv:
            yield False, operation.key, end
        if isinstance(operation, Put) and operation.lease:
            for key in LEASES[operation.lease]:
                yield True, key, b""


@pytest.mark.integration
@given(txns, st.lists(st.tuples(st.integers(0, 2), keys, ends), max_size=4))
def test_transaction_is_allowed_if_all_its_operations_are_allowed(
    request: Any, grants: list[tuple[int, bytes, bytes]]
) -> None:
    setup = AuthSetup([permission(READ, b"unused")])
    setup.leases = LEASES
    for kind, key, end in grants:
        setup.store.grant_permission("r", permission(kind, key, end))
    required = set(required_by_leaves(request))
    assert set(required_permissions(request, LEASES.__getitem__)) == required
    permissions = setup.store.user_permissions(setup.identity("u"))
    assert allows(setup, request) is all(permissions.allows(*item) for item in required)
    assert allows(setup, request, "root")


# Fast paths

ALL_KEYS = [b"a", b"b", b"c", b"d"]
permission_of_each_key = st.lists(
    st.sampled_from([READWRITE, READWRITE, READ, WRITE, None]), min_size=4, max_size=4
)


def user_with(kinds: list[int | None]) -> AuthSetup:
    """Return a setup in which user u has these permissions for `ALL_KEYS`."""
    pairs = zip(kinds, ALL_KEYS, strict=True)
    grants = [permission(kind, key) for kind, key in pairs if kind is not None]
    return AuthSetup([permission(READ, b"unused"), *grants])


@pytest.mark.integration
@given(permission_of_each_key, st.sets(keys, max_size=3))
def test_check_of_two_keys_of_a_lease_gives_the_same_result_as_checking_every_key(
    kinds: list[int | None], unattached: set[bytes]
) -> None:
    setup = user_with(kinds)
    setup.leases = {7: sorted(set(ALL_KEYS) - unattached)}
    permissions = setup.store.user_permissions(setup.identity("u"))
    for request in (
        rpc_pb2.LeaseTimeToLiveRequest(ID=7, keys=True),
        rpc_pb2.LeaseKeepAliveRequest(ID=7),
        rpc_pb2.LeaseRevokeRequest(ID=7),
        Put(key=b"a", lease=7),
    ):
        required = required_permissions(request, setup.leases.__getitem__)
        assert allows(setup, request) is all(permissions.allows(*item) for item in required)


@pytest.mark.integration
@given(keys, keys, keys | st.none(), st.integers(0, 2), st.booleans())
def test_plain_requests_require_the_same_permissions_as_their_protobuf_messages(
    compared: bytes, changed: bytes, read: bytes | None, lease: int, is_delete: bool
) -> None:
    put = Put(key=changed, value=b"v", lease=lease)
    swap = txn(
        Delete(key=changed) if is_delete else put, failure=(Range(key=read),) if read else ()
    )
    swap.compare.add(target=rpc_pb2.Compare.MOD, key=compared, mod_revision=3)
    for request, decode in ((put, plain_put), (swap, plain_txn)):
        required = required_permissions(decode(request.SerializeToString()), LEASES.__getitem__)
        assert set(required) == set(required_by_leaves(request))


# At apply


def test_every_raft_entry_type_is_authorized_at_apply_or_before_its_proposal() -> None:
    """A new kind of operation fails this test until it is assigned to one of these groups."""
    setup = AuthSetup()
    applier = AuthApplier(setup.store, setup.checker)
    before_proposing = {
        Kind.COMPACTION,
        Kind.LEASE_GRANT,
        Kind.ALARM,
    }
    internal = {
        Kind.LEGACY,
        Kind.RANGE,  # has no effect (spec/raft-wire.md §3)
        Kind.LEASE_CHECKPOINT,
        Kind.AUTHENTICATE,
        Kind.AUTH_STATUS,
        Kind.CLUSTER_VERSION_SET,
        Kind.CLUSTER_MEMBER_ATTR_SET,
        Kind.DOWNGRADE_INFO_SET,
        Kind.DOWNGRADE_VERSION_TEST,
        Kind.RAISE_REVISION,
    }
    setup.leases = {7: [b"zz"]}
    requests = {
        Kind.PUT: Put(key=b"zz"),
        Kind.DELETE_RANGE: Delete(key=b"zz"),
        Kind.TXN: txn(Put(key=b"zz")),
        Kind.LEASE_REVOKE: rpc_pb2.LeaseRevokeRequest(ID=7),
        Kind.AUTH_USER_GET: rpc_pb2.AuthUserGetRequest(name="root"),
        Kind.AUTH_ROLE_GET: rpc_pb2.AuthRoleGetRequest(role="root"),
    }
    for kind in set(Kind) - before_proposing - internal:
        with pytest.raises(errors.PermissionDenied):
            applier.authorize(kind, requests.get(kind), setup.identity("u"))
        with pytest.raises(errors.UserEmpty):
            applier.authorize(kind, requests.get(kind), NOBODY)
        applier.authorize(kind, requests.get(kind), setup.identity("root"))


def test_case_13_non_root_user_can_read_only_its_own_user_record_and_roles() -> None:
    """The error doesn't reveal whether a user or a role exists (spec/auth.md §9)."""
    setup = AuthSetup()
    checker, u = setup.checker, setup.identity("u")
    checker.permit_user_get(u, "u")
    checker.permit_role_get(u, "r")
    for name in ("root", "nobody", ""):
        with pytest.raises(errors.PermissionDenied):
            checker.permit_user_get(u, name)
        with pytest.raises(errors.PermissionDenied):
            checker.permit_role_get(u, name)
        with pytest.raises(errors.UserEmpty):
            checker.permit_user_get(NOBODY, name)
        with pytest.raises(errors.UserEmpty):
            checker.permit_role_get(NOBODY, name)


def test_plain_passwords_in_old_entries_are_hashed_at_apply() -> None:
    """Old entries have `password` and no `hashedPassword`; newer ones contain the hash (§1)."""
    setup = AuthSetup()
    applier = AuthApplier(setup.store, setup.checker)

    def stored(name: str, **fields: Any) -> bytes:
        request = rpc_pb2.AuthUserAddRequest(name=name, **fields)
        applier.apply(Kind.AUTH_USER_ADD, request, 5, 0.0)
        user = setup.store.user(name)
        assert user is not None
        return user.password

    assert stored("old", password="pw") == b"hashed at apply: pw"
    assert stored("new", hashedPassword="aGFzaA==") == b"hash"
    assert stored("empty") == b""
    assert stored("lines", hashedPassword="aGFz\r\naA=\n=") == b"hash"
    for invalid in ("a", "aGFzaA", "aGF zaA=", "aA==aGFz", "====", "é", "-_-_"):
        with pytest.raises(NoPasswordUser):
            stored("invalid", hashedPassword=invalid)
    assert not setup.store.has_user("invalid")
    options = {"no_password": True}
    assert stored("cert", password="pw", hashedPassword="aGFzaA==", options=options) == b""
