"""Evaluation of permissions without a server (spec/auth.md §4 "Evaluation").

The reference model checks key by key. The console's interval arithmetic must agree with it.
"""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from console.domain.byte_text import describe_range
from console.domain.users.directory import (
    READ,
    RIGHTS,
    WRITE,
    Coverage,
    Directory,
    EtcdRole,
    EtcdUser,
    Permission,
    decide,
    principals_with_access,
    readable,
)
from console.domain.users.required_permissions import (
    checks_whole_watch,
    evaluate,
    requirements_of,
    sufficient_roles,
)
from console.domain.users.shapes import bounds, shape_fields, shape_of
from kvserver.admin.permissions import Writable
from kvserver.client.key_ranges import FROM_NUL, KeyRange, one_key, prefix_range, union
from tests.support.access.model import AuthModel

NO_DEADLINE = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
"""Hypothesis settings without time limits, which would depend on the machine."""

NUMBERS = {"read": 0, "write": 1, "readwrite": 2}

# Few letters and short keys, so that ranges meet, touch and leave gaps.
keys = st.lists(st.sampled_from([b"a", b"b", b"\x00", b"\xff"]), min_size=1, max_size=3).map(
    b"".join
)


@st.composite
def wires(draw: st.DrawFn) -> tuple[bytes, bytes]:
    key = draw(keys)
    end = draw(st.sampled_from(["", "open", "range"]))
    if end == "":
        return key, b""
    if end == "open":
        return key, b"\x00"
    other = draw(keys.filter(lambda other: other > key and other != b"\x00"))
    return key, other


permissions = st.builds(
    lambda kind, wire: Permission(kind, *wire), st.sampled_from(sorted(NUMBERS)), wires()
)
roles = st.lists(st.lists(permissions, max_size=4), min_size=1, max_size=3).map(
    lambda many: [EtcdRole(f"r{i}", tuple(granted)) for i, granted in enumerate(many)]
)


def model_of(held: list[EtcdRole]) -> AuthModel:
    model = AuthModel()
    model.add_user("u", b"", True)
    for role in held:
        model.add_role(role.name)
        model.grant_role("u", role.name)
        for permission in role.permissions:
            model.grant_permission(
                role.name, NUMBERS[permission.kind], permission.key, permission.range_end
            )
    return model


def distinct(held: list[EtcdRole]) -> list[EtcdRole]:
    """Keep only the last permission for the same bounds, as the server does."""
    return [
        EtcdRole(role.name, tuple({(p.key, p.range_end): p for p in role.permissions}.values()))
        for role in held
    ]


@pytest.mark.integration
@NO_DEADLINE
@given(roles, wires(), st.sampled_from(RIGHTS))
def test_permission_decisions_match_the_reference_model(held, wire, right: str) -> None:
    held = distinct(held)
    expected = model_of(held).may("u", right == WRITE, *wire)
    assert decide(held, right, KeyRange.of(*wire)).is_allowed == expected


@pytest.mark.integration
@NO_DEADLINE
@given(roles, wires(), st.sampled_from(RIGHTS))
def test_allowed_and_denied_subranges_cover_the_requested_range(held, wire, right: str) -> None:
    span = KeyRange.of(*wire)
    decision = decide(held, right, span)
    at: bytes | None = span.start
    for piece in decision.pieces:
        assert piece.span.start == at
        assert not piece.span.is_empty
        at = piece.span.end
        if piece.grant:
            assert piece.grant.permission.span.covers(piece.span)
            assert right in piece.grant.permission.rights
        else:
            given_there = [p for role in held for p in role.permissions if right in p.rights]
            assert not any(item.span.overlaps(piece.span) for item in given_there)
    assert at == span.end
    assert decision.is_allowed == (not decision.missing)


@pytest.mark.integration
@NO_DEADLINE
@given(roles, wires(), st.sampled_from(RIGHTS))
def test_granting_the_missing_ranges_allows_the_request(held, wire, right: str) -> None:
    decision = decide(held, right, KeyRange.of(*wire))
    added = [Permission(right, span.start, span.range_end) for span in decision.missing]
    assert decide([*held, EtcdRole("mend", tuple(added))], right, KeyRange.of(*wire)).is_allowed


@pytest.mark.integration
@NO_DEADLINE
@given(roles, wires())
def test_readable_ranges_contain_exactly_the_readable_keys(held, wire) -> None:
    span = KeyRange.of(*wire)
    roots = readable(held)
    assert decide(held, READ, span).is_allowed == any(root.covers(span) for root in roots)
    for item, following in pairwise(roots):
        assert item.has_end
        assert item.end < following.start


@pytest.mark.integration
@NO_DEADLINE
@given(st.lists(wires(), max_size=6), keys)
def test_merging_key_ranges_neither_adds_nor_loses_keys(several, key: bytes) -> None:
    spans = [KeyRange.of(*wire) for wire in several]
    assert any(key in span for span in union(spans)) == any(key in span for span in spans)


@pytest.mark.integration
@NO_DEADLINE
@given(wires())
def test_range_converted_to_form_fields_and_back_has_the_same_keys(wire) -> None:
    span = KeyRange.of(*wire)
    assert KeyRange.of(span.start, span.range_end) == span
    fields = shape_fields(span)
    again = bounds(fields["shape"], fields.get("key", b""), fields.get("end", b""))
    if fields["shape"] != "all":
        assert KeyRange.of(*again) == span


@pytest.mark.parametrize(
    ("shape", "key", "end", "wire"),
    [
        ("key", b"/a", b"", (b"/a", b"")),
        ("prefix", b"/a/", b"", (b"/a/", b"/a0")),
        ("prefix", b"a\xff", b"", (b"a\xff", b"b")),
        ("prefix", b"\xff", b"", (b"\xff", b"\x00")),
        ("prefix", b"", b"", (b"\x00", b"\x00")),
        ("from", b"/a", b"", (b"/a", b"\x00")),
        ("range", b"/a", b"/c", (b"/a", b"/c")),
        ("all", b"ignored", b"", (b"\x00", b"\x00")),
    ],
)
def test_each_way_to_enter_a_range_gives_the_expected_key_and_range_end(
    shape: str, key: bytes, end: bytes, wire
) -> None:
    assert bounds(shape, key, end) == wire
    assert shape_of(*wire) in {shape, "all", "from"}


@pytest.mark.parametrize(
    ("shape", "key", "end"),
    [
        ("key", b"", b""),
        ("range", b"b", b"a"),
        ("range", b"b", b"b"),
        ("range", b"b", b""),
        ("", b"a", b""),
    ],
)
def test_invalid_permission_bounds_are_rejected(shape: str, key: bytes, end: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        bounds(shape, key, end)


def role(name: str, *grants: tuple[str, bytes, bytes]) -> EtcdRole:
    return EtcdRole(name, tuple(Permission(*grant) for grant in grants))


def test_adjacent_ranges_of_two_roles_are_combined_and_a_gap_is_reported() -> None:
    item, other = role("one", ("read", b"a", b"c")), role("other", ("read", b"c", b"e"))
    decision = decide([item, other], READ, KeyRange(b"a", b"e"))  # spec/auth.md case 6
    assert [piece.grant and piece.grant.role for piece in decision.pieces] == ["one", "other"]
    gap = decide([item, role("other", ("read", b"d", b"e"))], READ, KeyRange(b"a", b"e"))
    assert not gap.is_allowed
    assert gap.first_missing == KeyRange(b"c", b"d")


def test_decision_cites_the_permission_with_the_highest_range_end_when_several_overlap() -> None:
    held = [role("near", ("read", b"a", b"c")), role("far", ("read", b"a", b"e"))]
    decision = decide(held, READ, KeyRange(b"b", b"d"))
    assert [(piece.span, piece.grant and piece.grant.role) for piece in decision.pieces] == [
        (KeyRange(b"b", b"d"), "far")
    ]


def test_denied_read_mentions_a_write_only_permission_on_the_same_keys() -> None:
    held = [role("w", ("write", b"k", b""))]
    decision = decide(held, READ, one_key(b"k"))
    assert not decision.is_allowed
    assert [[grant.role for grant in piece.wrong_kind_grants] for piece in decision.pieces] == [
        ["w"]
    ]
    wide = decide([*held, role("r", ("read", b"m", b""))], READ, KeyRange(b"k", b"n"))
    assert [[grant.role for grant in piece.wrong_kind_grants] for piece in wide.pieces] == [
        ["w"],
        [],
        [],
    ]


def test_root_may_do_everything_without_a_permission() -> None:
    decision = decide([EtcdRole("root")], WRITE, KeyRange(b"\x00", FROM_NUL))
    assert decision.is_allowed
    assert decision.is_root
    assert readable([EtcdRole("root")]) == (prefix_range(b""),)


def test_request_with_prev_kv_requires_read_permission() -> None:
    held = [role("w", ("write", b"k", b""))]
    span = one_key(b"k")  # spec/auth.md case 7
    assert evaluate(held, requirements_of("put", span)).is_allowed
    assert not evaluate(held, requirements_of("put", span, sees_previous=True)).is_allowed
    assert not evaluate(held, requirements_of("delete", span, sees_previous=True)).is_allowed


def test_attaching_a_lease_requires_write_permission_on_its_keys() -> None:
    held = [role("w", ("write", b"mine", b""))]
    span = one_key(b"mine")  # spec/auth.md case 10
    assert evaluate(held, requirements_of("attach", span, lease_keys=[b"mine"])).is_allowed
    answer = evaluate(held, requirements_of("attach", span, lease_keys=[b"mine", b"theirs"]))
    refused = [requirement for requirement, decision in answer.parts if not decision.is_allowed]
    assert [requirement.span for requirement in refused] == [one_key(b"theirs")]


def test_roles_that_would_allow_a_denied_request_are_suggested() -> None:
    held = [role("one", ("read", b"a", b"c"))]
    others = [role("right", ("read", b"c", b"e")), role("wrong", ("write", b"c", b"e"))]
    assert sufficient_roles(held, others, requirements_of("read", KeyRange(b"a", b"e"))) == (
        "right",
    )


def test_access_query_returns_the_users_who_can_access_a_key_range() -> None:
    directory = Directory(
        users=(
            EtcdUser("root", ("root",)),
            EtcdUser("rita", ("reader",)),
            EtcdUser("wolf", ("writer", "reader")),
            EtcdUser("zoe", ()),
        ),
        roles=(
            role("reader", ("read", b"/app/", b"/app0")),
            role("writer", ("write", b"/app/x", b"")),
            role("elsewhere", ("readwrite", b"/other", b"")),
        ),
    )
    users, roles = principals_with_access(directory, one_key(b"/app/x"))
    assert [(item.name, item.reads, item.writes) for item in users] == [
        ("root", Coverage.ALL, Coverage.ALL),
        ("rita", Coverage.ALL, Coverage.NONE),
        ("wolf", Coverage.ALL, Coverage.ALL),
    ]
    assert [item.name for item in roles] == ["reader", "writer"]
    users, _ = principals_with_access(directory, KeyRange(b"/app/", b"/app0"))
    [wolf] = [item for item in users if item.name == "wolf"]
    assert wolf.writes is Coverage.PART


@pytest.mark.parametrize(
    ("version", "checks_range"),
    [
        *[("3.4.23", False), ("3.5.1", False), ("3.5.33", True), ("3.6.0", False)],
        *[("3.7.0-rc.1", False), ("3.7.1", True), ("3.8.0", True), ("", True), ("who knows", True)],
    ],
)
def test_permission_for_an_open_ended_watch_depends_on_the_etcd_version(
    version: str, checks_range: bool
) -> None:
    # spec/watch.md A2
    assert checks_whole_watch(version) == checks_range
    span = KeyRange(b"a", FROM_NUL)
    [requirement] = requirements_of("watch", span, watches_whole=checks_range)
    assert requirement.span == (span if checks_range else one_key(b"a"))


@pytest.mark.parametrize("range_end", [b"", b"\0", b"z"])
def test_permission_with_an_empty_key_allows_nothing(range_end: bytes) -> None:
    held = [role("old", ("readwrite", b"", range_end))]
    [permission] = held[0].permissions
    assert not decide(held, READ, one_key(b"a")).is_allowed
    assert b"a" not in Writable.of([(permission.kind, permission.span)])
    assert describe_range(permission.span) == "no keys"
