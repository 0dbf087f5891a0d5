"""Operations are only proposed in a form that all members understand (spec/raft-wire.md W2, W6)."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.member.entry_forms import EntryForms
from kvserver.membership import Member, Membership
from kvserver.membership.membership import ADD_LEARNER, ADD_VOTER
from kvserver.proto import membership_pb2, rpc_pb2
from kvserver.raft.types import ConfChangeType
from kvserver.rafthttp.version_monitor import previous_minor
from tests.support.storage.memory_backend import MemoryBackend

ATTRIBUTES = membership_pb2.ClusterMemberAttrSetRequest(member_ID=1)
VERSION = membership_pb2.ClusterVersionSetRequest(ver="3.4.0")


def forms_of(cluster_version: str | None, other: str | None) -> EntryForms:
    """Return `EntryForms` for a cluster of this member and a learner that runs version `other`."""
    membership = Membership(MemoryBackend(), learners_max=2)
    membership.apply_change(ADD_VOTER, Member(1))
    membership.apply_change(ADD_LEARNER, Member(2, is_learner=True))
    membership.version = cluster_version
    forms = EntryForms(membership)
    forms.servers = {1: "3.7.1", 2: other}
    return forms


@pytest.mark.parametrize(
    ("cluster_version", "other", "is_legacy"),
    [
        (None, "3.4.23", True),
        ("3.0.0", "3.4.23", True),
        ("3.0.0", None, False),
        ("3.4.0", "3.4.23", True),
        ("3.4.0", None, True),
        ("3.4.0", "3.7.5", False),
        ("3.5.0", None, False),
        ("3.7.0", "3.4.23", False),
    ],
)
def test_member_attributes_and_version_are_proposed_as_v2_requests_if_etcd_3_4_may_be_present(
    cluster_version: str | None, other: str | None, is_legacy: bool
) -> None:
    forms = forms_of(cluster_version, other)
    assert (forms.fit(Kind.CLUSTER_MEMBER_ATTR_SET, ATTRIBUTES)[0] is Kind.LEGACY) == is_legacy
    assert (forms.fit(Kind.CLUSTER_VERSION_SET, VERSION)[0] is Kind.LEGACY) == is_legacy


def test_member_does_not_propose_its_name_and_urls_before_it_has_caught_up() -> None:
    forms = forms_of("3.4.0", "3.4.23")
    forms.servers = None
    with pytest.raises(errors.NotCapable):
        forms.fit(Kind.CLUSTER_MEMBER_ATTR_SET, ATTRIBUTES)


@pytest.mark.parametrize("kind", [Kind.DOWNGRADE_INFO_SET, Kind.AUTH_STATUS])
def test_operations_new_in_etcd_3_5_are_rejected_in_a_3_4_cluster(kind: Kind) -> None:
    assert forms_of("3.5.0", None).fit(kind, None) == (kind, None)
    with pytest.raises(errors.NotCapable):
        forms_of("3.4.0", "3.7.1").fit(kind, None)


@pytest.mark.parametrize(("cluster_version", "proposed"), [("3.4.0", "secret"), ("3.5.0", "")])
def test_plain_password_is_only_proposed_in_an_etcd_3_4_cluster(
    cluster_version: str, proposed: str
) -> None:
    forms = forms_of(cluster_version, "3.7.1")
    for kind, message in (
        (Kind.AUTH_USER_ADD, rpc_pb2.AuthUserAddRequest),
        (Kind.AUTH_USER_CHANGE_PASSWORD, rpc_pb2.AuthUserChangePasswordRequest),
    ):
        _, request = forms.fit(kind, message(password="secret", hashedPassword="hash"))
        assert (request.password, request.hashedPassword) == (proposed, "hash")


def test_change_to_an_empty_password_is_rejected_in_an_etcd_3_4_cluster() -> None:
    request = rpc_pb2.AuthUserChangePasswordRequest(name="u")
    with pytest.raises(errors.NotCapable):
        forms_of("3.4.0", "3.4.23").fit(Kind.AUTH_USER_CHANGE_PASSWORD, request)


def test_second_learner_requires_cluster_version_3_6() -> None:
    forms_of("3.6.0", None).check_conf_change(ConfChangeType.ADD_LEARNER_NODE)
    with pytest.raises(errors.TooManyLearners):
        forms_of("3.5.0", None).check_conf_change(ConfChangeType.ADD_LEARNER_NODE)


def test_cluster_cannot_be_downgraded_to_version_3_4() -> None:
    assert (previous_minor("3.6.0"), previous_minor("3.5.0")) == ("3.5.0", "")


def test_alarm_of_unknown_type_is_rejected_if_an_etcd_3_5_member_would_crash_on_it() -> None:
    unknown = rpc_pb2.AlarmRequest.FromString(b"\x08\x01\x18\x09")
    with pytest.raises(errors.NotCapable):
        forms_of("3.5.0", "3.5.36").fit(Kind.ALARM, unknown)
    assert forms_of("3.6.0", "3.6.17").fit(Kind.ALARM, unknown) == (Kind.ALARM, unknown)
    starting = forms_of("3.5.0", "3.5.36")
    starting.servers = None
    full = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, alarm=rpc_pb2.NOSPACE)
    assert starting.fit(Kind.ALARM, full) == (Kind.ALARM, full)
