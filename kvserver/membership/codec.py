"""Encodes members as JSON, for conf changes in the log and for the backend (spec/raft-wire.md §4).

The output must equal that of Go's encoder, because etcd members compare and parse it. So it has no
spaces, a fixed key order and IDs as plain integers. The characters `<`, `>`, `&`, U+2028 and U+2029
are escaped."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from kvserver.membership.member import Member
from kvserver.platform.json_object import UINT64, JsonObject

_GO_ESCAPES = {
    "<": "\\u003c",
    ">": "\\u003e",
    "&": "\\u0026",
    "\u2028": "\\u2028",
    "\u2029": "\\u2029",
}


def _dump(fields: dict[str, Any]) -> bytes:
    text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
    for char, escape in _GO_ESCAPES.items():
        text = text.replace(char, escape)
    return text.encode()


def member_fields(member: Member) -> dict[str, Any]:
    fields: dict[str, Any] = {"id": member.id, "peerURLs": list(member.peer_urls)}
    if member.is_learner:
        fields["isLearner"] = True
    if member.name:
        fields["name"] = member.name
    if member.client_urls:
        fields["clientURLs"] = list(member.client_urls)
    return fields


def encode_conf_context(
    member: Member,
    *,
    is_promote: bool = False,
    peer_urls: Sequence[str] | None = (),
    learners_max: int | None = None,
) -> bytes:
    """Encode `member` as the JSON that a raft configuration change carries in its `context` field.

    If `peer_urls` isn't empty, it replaces the member's URLs. If `peer_urls` is None, the URLs are
    written as null, as etcd does for a promotion.

    Only Keydeck reads `learners_max` (see `decode_learners_max`)."""
    fields = member_fields(member)
    if peer_urls is None:
        fields["peerURLs"] = None
    elif peer_urls:
        fields["peerURLs"] = list(peer_urls)
    if is_promote:
        fields["isPromote"] = True
    if learners_max is not None:
        fields["maxLearners"] = learners_max
    return _dump(fields)


def decode_conf_context(context: bytes) -> tuple[Member, bool]:
    """Return the member of a conf change, and whether it is a promotion. Raises ValueError if
    `context` is malformed."""
    fields = JsonObject.parse(context)
    return member_of(fields), fields.flag("isPromote")


def decode_learners_max(context: bytes) -> int | None:
    """Return the `--max-learners` of the Keydeck member that proposed a learner, or None if the
    context has no limit. The limit is stored in the entry so that changing the flag later doesn't
    change the entry's effect. Raises ValueError if `context` is malformed."""
    fields = JsonObject.parse(context)
    return fields.number("maxLearners") if "maxLearners" in fields else None


def member_of(fields: JsonObject) -> Member:
    """Convert a JSON object to a member. Raises ValueError if the ID is missing or a field has the
    wrong type."""
    if "id" not in fields:
        raise ValueError("the JSON object of a member lacks the field 'id'")
    return Member(
        id=fields.number("id", UINT64),
        name=fields.text("name"),
        peer_urls=fields.texts("peerURLs"),
        client_urls=fields.texts("clientURLs"),
        is_learner=fields.flag("isLearner"),
    )


def encode_member(member: Member) -> bytes:
    """A member's record in the backend's `members` table."""
    return encode_conf_context(member)


def decode_member(record: bytes) -> Member:
    """Decode a record of the `members` table. Raises ValueError if it is malformed."""
    member, _ = decode_conf_context(record)
    return member


def encode_peer_attributes(member: Member) -> str:
    """Encode the `raftAttributes` of a member in a raft snapshot (see legacy_image.py)."""
    fields: dict[str, Any] = {"peerURLs": list(member.peer_urls)}
    if member.is_learner:
        fields["isLearner"] = True
    return _dump(fields).decode()


def encode_attributes(member: Member) -> str:
    """Encode the `attributes` of a member in a raft snapshot (see legacy_image.py)."""
    fields: dict[str, Any] = {}
    if member.name:
        fields["name"] = member.name
    if member.client_urls:
        fields["clientURLs"] = list(member.client_urls)
    return _dump(fields).decode()


def encode_conf_state(conf_state: Any) -> bytes:
    """Encode a raft ConfState as the JSON that the backend stores under the key `confState`."""
    return _dump(
        {
            "voters": list(conf_state.voters),
            "learners": list(conf_state.learners),
            "voters_outgoing": list(conf_state.voters_outgoing),
            "learners_next": list(conf_state.learners_next),
            "auto_leave": bool(conf_state.auto_leave),
        }
    )


def decode_conf_state(record: bytes) -> dict[str, Any]:
    """Decode the JSON of `encode_conf_state` into the fields of a ConfState. Raises ValueError if
    `record` is malformed."""
    fields = JsonObject.parse(record)
    names = ("voters", "learners", "voters_outgoing", "learners_next")
    lists = {name: fields.numbers(name, UINT64) for name in names}
    return {**lists, "auto_leave": fields.flag("auto_leave")}


def decode_downgrade(record: bytes) -> str:
    """Return the target version in a stored downgrade record, or "" if no downgrade is enabled.
    Raises ValueError if `record` is malformed."""
    fields = JsonObject.parse(record or b"{}")
    return fields.text("target-version") if fields.flag("enabled") else ""
