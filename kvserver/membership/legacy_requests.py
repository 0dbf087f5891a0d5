"""Builds and applies the v2 requests that set member attributes and the cluster version
(spec/raft-wire.md §5).

etcd up to 3.5 writes these two changes to the log as requests of its old v2 API. etcd 3.4
understands only this form, and etcd 3.7 only the v3 form. Keydeck applies both forms.

Keydeck doesn't store the keys that users wrote with the v2 API. It records only their names, so
that `refuse_v2_keys` can prevent their unnoticed loss."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

from kvserver.errors import FatalError
from kvserver.membership.ids import format_id
from kvserver.membership.membership import Membership
from kvserver.platform.json_object import JsonObject
from kvserver.proto import legacy_pb2

ATTRIBUTES_PATH = re.compile("/0/members/(?P<id>[0-9a-f]{1,16})/attributes")
KEYS_DIRECTORY = "/1"
"""The directory of the v2 store that contains the keys of the v2 API."""


def apply_legacy(request: legacy_pb2.Request, membership: Membership) -> None:
    """Apply a request of etcd's v2 API that sets member attributes or the cluster version.

    If the request writes a user's v2 key, only the name of that key is recorded. Conditions and
    TTLs are ignored, so a recorded key may not really exist."""
    raw: str | bytes = request.Path  # bytes if it isn't UTF-8
    path = raw if isinstance(raw, str) else raw.decode(errors="replace")
    is_put = request.Method == "PUT"
    attributes_path = ATTRIBUTES_PATH.fullmatch(path)
    if is_put and path == "/0/version":
        membership.set_version(request.Val)
    elif is_put and attributes_path:
        fields = JsonObject.parse(request.Val)
        urls = fields.texts("clientURLs")
        membership.set_attributes(int(attributes_path["id"], 16), fields.text("name"), urls)
    elif path.startswith(KEYS_DIRECTORY):
        key = path.removeprefix(KEYS_DIRECTORY)
        if request.Method in ("PUT", "POST") and not request.Dir:
            membership.add_v2_key(key)
        elif request.Method == "DELETE" and not (request.PrevValue or request.PrevIndex):
            membership.remove_v2_keys(key, is_recursive=request.Recursive)


def refuse_v2_keys(membership: Membership) -> None:
    """Raise `FatalError` if the cluster may have keys of the v2 API."""
    if keys := membership.v2_keys():
        raise FatalError(
            f"the cluster has keys of the v2 API, such as {keys[0]!r}, which Keydeck would lose. "
            "Copy what you need to the v3 API, then run the command again with "
            "--v2-deprecation=write-only-drop-data"
        )


def put_attributes(member_id: int, name: str, client_urls: Iterable[str]) -> legacy_pb2.Request:
    fields = {"name": name, "clientURLs": list(client_urls)}
    value = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
    return _put(f"/0/members/{format_id(member_id)}/attributes", value)


def put_version(version: str) -> legacy_pb2.Request:
    return _put("/0/version", version)


def _put(path: str, value: str) -> legacy_pb2.Request:
    """Build a v2 PUT request. Like etcd, it encodes most fields even if they are zero."""
    request = legacy_pb2.Request(ID=0, Method="PUT", Path=path, Val=value)
    for field in request.DESCRIPTOR.fields:
        if field.name not in ("PrevExist", "Refresh") and not request.HasField(field.name):
            setattr(request, field.name, field.default_value)
    return request
