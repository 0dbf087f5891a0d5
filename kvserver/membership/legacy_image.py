"""Encodes and decodes the member list in raft snapshots, in the JSON format of etcd's v2 store
(spec/raft-wire.md §6).

This JSON is called the "legacy image". etcd up to 3.5 reads its membership from the image when it
installs a snapshot, so the format must match exactly. The directory /0 describes the cluster, and
/1 contains the keys of the v2 API."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from kvserver.errors import KeydeckError
from kvserver.membership.codec import encode_attributes, encode_member, encode_peer_attributes
from kvserver.membership.ids import format_id, parse_id
from kvserver.membership.legacy_requests import KEYS_DIRECTORY
from kvserver.membership.member import Member
from kvserver.membership.membership import Membership, Tables
from kvserver.platform.json_object import JsonObject


class LegacyMembership(NamedTuple):
    """The membership as stored in the JSON of etcd's v2 store, inside a raft snapshot."""

    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()
    version: str = ""
    v2_keys: tuple[str, ...] = ()


def encode_legacy_image(membership: Membership) -> bytes:
    """Encode the membership as minimal v2 store JSON that etcd 3.4 and later accept."""
    members = {format_id(member.id): _member_directory(member) for member in membership.members()}
    cluster: dict[str, Any] = {"members": _node("/0/members", members)}
    if membership.removed():
        cluster["removed_members"] = _directory(
            "/0/removed_members", {format_id(member_id): "" for member_id in membership.removed()}
        )
    if membership.version is not None:
        cluster["version"] = {"Path": "/0/version", "Value": membership.version}
    root = _node("/", {"0": _node("/0", cluster), "1": _node("/1", {})})
    return json.dumps({"Root": root}, separators=(",", ":")).encode()


def _member_directory(member: Member) -> dict[str, Any]:
    files = {"raftAttributes": encode_peer_attributes(member)}
    if member.is_started:
        files["attributes"] = encode_attributes(member)
    return _directory(f"/0/members/{format_id(member.id)}", files)


def _node(path: str, children: dict[str, Any]) -> dict[str, Any]:
    return {"Path": path, "Value": "", "Children": children}


def _directory(path: str, files: dict[str, str]) -> dict[str, Any]:
    children = {name: {"Path": f"{path}/{name}", "Value": value} for name, value in files.items()}
    return _node(path, children)


def decode_legacy_image(image: bytes) -> LegacyMembership:
    """Decode the membership from a snapshot's v2 store JSON. Raises KeydeckError if it is
    invalid."""
    try:
        root = _children(JsonObject.parse(image), "Root")
        if "0" not in root:
            raise ValueError("the v2 store lacks the directory /0, which lists the members")
        cluster = _children(root, "0")
        nodes = _children(cluster, "members")
        return LegacyMembership(
            members=tuple(
                _member(parse_id(name), _children(nodes, name)) for name in nodes.names()
            ),
            removed=tuple(map(parse_id, _children(cluster, "removed_members").names())),
            version=cluster.inner("version").text("Value"),
            v2_keys=tuple(_keys(root.inner("1"))) if "1" in root else (),
        )
    except (ValueError, RecursionError) as error:
        raise KeydeckError(f"the snapshot's membership is unreadable: {error}") from None


def store_legacy_membership(tables: Tables, legacy: LegacyMembership) -> None:
    """Write a membership from etcd's v2 store into backend tables that have no members yet."""
    for member in legacy.members:
        tables.put("members", format_id(member.id).encode(), encode_member(member))
    for member_id in legacy.removed:
        tables.put("members_removed", format_id(member_id).encode(), b"removed")
    if legacy.version:
        tables.put("cluster", b"clusterVersion", legacy.version.encode())
    membership = Membership(tables)
    for key in legacy.v2_keys:
        membership.add_v2_key(key)


def _children(parent: JsonObject, name: str) -> JsonObject:
    return parent.inner(name).inner("Children")


def _keys(node: JsonObject) -> Iterator[str]:
    if "Children" not in node:
        yield node.text("Path").removeprefix(KEYS_DIRECTORY)
    children = node.inner("Children")
    for name in children.names():
        yield from _keys(children.inner(name))


def _member(member_id: int, files: JsonObject) -> Member:
    raft = JsonObject.parse(files.inner("raftAttributes").text("Value"))
    attributes = JsonObject.parse(files.inner("attributes").text("Value") or "{}")
    return Member(
        member_id,
        raft.texts("peerURLs"),
        attributes.text("name"),
        attributes.texts("clientURLs"),
        raft.flag("isLearner"),
    )
