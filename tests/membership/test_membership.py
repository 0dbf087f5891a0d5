"""The membership state machine (spec/cluster.md §3, spec/raft-wire.md §4)."""

import json
from contextlib import suppress

import pytest

from kvserver import errors
from kvserver.member.applying.conf_changes import change_membership
from kvserver.membership.codec import decode_conf_context, encode_conf_context
from kvserver.membership.legacy_image import encode_legacy_image
from kvserver.membership.member import Member
from kvserver.membership.membership import ADD_LEARNER, ADD_VOTER, REMOVE, UPDATE, Membership
from kvserver.raft.types import ConfChange, ConfChangeType
from tests.support.storage.memory_backend import MemoryBackend

A = Member(0xA, ("http://a:2380",), "a", ("http://a:2379",))
B = Member(0xB, ("http://b:2380",))
L = Member(0xC, ("http://l:2380",), is_learner=True)


def membership_of(*members: Member) -> Membership:
    membership = Membership(MemoryBackend())
    for member in members:
        membership.apply_change(ADD_LEARNER if member.is_learner else ADD_VOTER, member)
    return membership


def test_membership_is_restored_from_the_backend() -> None:
    tables = MemoryBackend()
    before = Membership(tables)
    before.apply_change(ADD_VOTER, A)
    before.apply_change(ADD_LEARNER, L)
    before.apply_change(ADD_VOTER, B)
    before.apply_change(REMOVE, B)
    before.set_version("3.7.0")
    after = Membership(tables)
    after.restore()
    assert after.members() == [A, L]
    assert after.is_removed(B.id) and after.removed() == [B.id]
    assert after.version == "3.7.0"


@pytest.mark.parametrize(
    ("kind", "member", "is_promote", "error"),
    [
        (ADD_VOTER, A, False, errors.MemberExist),
        (ADD_VOTER, Member(9, A.peer_urls), False, errors.PeerURLExist),
        (ADD_LEARNER, Member(9, ("http://x:1",), is_learner=True), False, errors.TooManyLearners),
        (ADD_VOTER, Member(9), True, errors.MemberNotFound),
        (ADD_VOTER, A, True, errors.MemberNotLearner),
        (REMOVE, Member(9), False, errors.MemberNotFound),
        (REMOVE, A, False, errors.MemberNotEnoughStarted),
        (UPDATE, Member(9, ("http://x:1",)), False, errors.MemberNotFound),
        (UPDATE, Member(A.id, L.peer_urls), False, errors.PeerURLExist),
    ],
)
def test_invalid_membership_change_is_rejected(
    kind: int, member: Member, is_promote: bool, error: type[errors.RequestError]
) -> None:
    with pytest.raises(error):
        membership_of(A, L).check_change(kind, member, is_promote=is_promote)


@pytest.mark.parametrize(
    ("own_limit", "named_limit", "listed", "is_added"),
    [
        (1, 2, (), True),
        (2, 1, (), False),
        (1, None, (B,), True),
        (1, None, (), False),
        (2, None, (L,), True),
    ],
)
def test_replayed_addition_of_a_learner_has_its_first_effect_under_another_limit(
    own_limit: int, named_limit: int | None, listed: tuple[Member, ...], is_added: bool
) -> None:
    membership = Membership(MemoryBackend(), own_limit, listed)
    membership.apply_change(ADD_LEARNER, L)
    context = encode_conf_context(B._replace(is_learner=True), learners_max=named_limit)
    with suppress(errors.TooManyLearners):
        change = ConfChange(1, ConfChangeType.ADD_LEARNER_NODE, B.id, context)
        change_membership(change, 5, membership)
    assert bool(membership.get(B.id)) == is_added


def test_learner_from_etcd_leaves_the_list_unconfirmed_across_a_restart() -> None:
    backend = MemoryBackend()
    context = encode_conf_context(L)
    change = ConfChange(1, ConfChangeType.ADD_LEARNER_NODE, L.id, context)
    change_membership(change, 5, Membership(backend))
    membership = Membership(backend)
    membership.restore()
    assert membership.is_unconfirmed
    assert membership.confirm([A]) == [(ADD_VOTER, A.id), (REMOVE, L.id)]
    membership.restore()
    assert not membership.is_unconfirmed
    assert membership.members() == [A] and not membership.removed()


def test_second_learner_from_etcd_before_3_6_is_refused_under_any_limit() -> None:
    membership = Membership(MemoryBackend(), learners_max=2)
    membership.set_version("3.5.0")
    membership.apply_change(ADD_LEARNER, L)
    context = encode_conf_context(B._replace(is_learner=True))
    change = ConfChange(1, ConfChangeType.ADD_LEARNER_NODE, B.id, context)
    with pytest.raises(errors.TooManyLearners):
        change_membership(change, 5, membership)


def test_removed_member_id_cannot_be_reused() -> None:
    membership = membership_of(A, B)
    membership.apply_change(REMOVE, B)
    with pytest.raises(errors.MemberNotFound):
        membership.check_change(ADD_VOTER, B)


def test_promotion_and_update_keep_the_other_member_fields() -> None:
    membership = membership_of(A, L)
    membership.set_attributes(L.id, "l", ["http://l:2379"])
    membership.apply_change(ADD_VOTER, Member(L.id), is_promote=True)
    membership.apply_change(UPDATE, Member(A.id, ("http://new:2380",)))
    assert membership.get(L.id) == Member(L.id, L.peer_urls, "l", ("http://l:2379",))
    changed = membership.get(A.id)
    assert changed is not None and changed.peer_urls == ("http://new:2380",)
    assert changed.name == "a"


def test_publishing_attributes_for_an_unknown_member_changes_nothing() -> None:
    assert not membership_of(A).set_attributes(0x99, "x", [])


LIVE_CONTEXTS = [
    b'{"id":6401070495345314163,"peerURLs":["http://127.0.0.1:4511"],"name":"m1"}',
    b'{"id":1614606299727683588,"peerURLs":["http://127.0.0.1:4514"],"isLearner":true}',
    b'{"id":1614606299727683588,"peerURLs":null,"isPromote":true}',
]


@pytest.mark.parametrize("context", LIVE_CONTEXTS)
def test_conf_change_context_of_etcd_is_re_encoded_identically(context: bytes) -> None:
    member, is_promote = decode_conf_context(context)
    urls = None if is_promote else member.peer_urls
    assert encode_conf_context(member, is_promote=is_promote, peer_urls=urls) == context


def test_64_bit_member_id_is_decoded_from_json_without_rounding() -> None:
    """A 64-bit ID must not be rounded like a float (spec/raft-wire.md test case 10)."""
    member, _ = decode_conf_context(b'{"ID":17044188138381922251,"PeerURLs":["http://a:1"]}')
    assert member.id == 17044188138381922251


def test_member_json_escapes_html_characters_as_go_does() -> None:
    """`<`, `>` and `&` become Unicode escapes (spec/raft-wire.md test case 11)."""
    member = Member(1, ("http://a:1/?x=1&y=<2>",))
    context = encode_conf_context(member)
    assert b"\\u0026y=\\u003c2\\u003e" in context
    assert decode_conf_context(context)[0] == member


def test_v2_store_snapshot_contains_every_member() -> None:
    membership = membership_of(A, L)
    membership.apply_change(ADD_VOTER, B)
    membership.apply_change(REMOVE, B)
    membership.set_version("3.5.0")
    zero = json.loads(encode_legacy_image(membership))["Root"]["Children"]["0"]["Children"]
    assert set(zero["members"]["Children"]) == {"a", "c"}
    attributes = zero["members"]["Children"]["a"]["Children"]["attributes"]["Value"]
    assert json.loads(attributes) == {"name": "a", "clientURLs": ["http://a:2379"]}
    assert "attributes" not in zero["members"]["Children"]["c"]["Children"]
    assert list(zero["removed_members"]["Children"]) == ["b"]
    assert zero["version"]["Value"] == "3.5.0"


def test_server_version_older_than_the_cluster_version_is_rejected() -> None:
    tables = MemoryBackend()
    membership = Membership(tables)
    membership.set_version("3.7.0")
    with pytest.raises(errors.FatalError, match="server version is lower than determined cluster"):
        membership.set_version("3.8.0")
    tables.put("cluster", b"clusterVersion", b"3.8.0")
    with pytest.raises(errors.FatalError, match="server version is lower than determined cluster"):
        Membership(tables).restore()
