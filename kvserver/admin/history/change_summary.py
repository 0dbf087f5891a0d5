"""Summarizes a change to a stored value, for the history in the console and in kvctl.

The summary lists the fields or words that differ. Binary formats are decoded first, and secrets
such as passwords are replaced with dots ("masked")."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode
from kvserver.admin.secrets.secret_masks import SecretValue, masked_pair
from kvserver.admin.values import message_pack
from kvserver.admin.values.encodings import from_frame, from_gzip
from kvserver.admin.values.value_check import is_text
from kvserver.admin.values.value_diff import Difference, differences
from kvserver.limits import INFLATED_BYTES_MAX

MaskPair = Callable[[bytes, bytes], tuple[bytes, bytes]]


@dataclass(frozen=True, slots=True)
class ChangeSummary:
    """The fields or words that differ between two values.

    `differences` is empty if the values are equal, if either value is empty or binary, or if only
    their formatting differs. In the last case, `is_formatting` is true."""

    differences: tuple[Difference, ...] = ()
    is_formatting: bool = False


def summarize(before: bytes, after: bytes, mask: MaskPair = masked_pair) -> ChangeSummary:
    """Return the fields or words that differ between two values.

    Pass the values through `secret_masks.labelled` first, so that secrets are also recognized by
    their key. Kubernetes objects, gzip and MessagePack are decoded, and `mask` hides the
    secrets."""
    if before == after:
        return ChangeSummary()
    before, after = unpacked_pair(before, after)
    before, after = _changed_sections(before, after)
    old, new = map(_text, mask(before, after))
    if not old or not new:
        return ChangeSummary()
    changed = tuple(differences(old, new))
    return ChangeSummary(changed, is_formatting=not changed)


def unpacked_pair(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Decompress Kubernetes objects, and decode two values if both are gzip or MessagePack.

    The latter stay encoded if either is a `SecretValue`, or if the decoded values would be too
    large or equal. Equal results would hide that the stored bytes differ."""
    before = from_frame(before)
    after = from_frame(after)
    if isinstance(before, SecretValue) or isinstance(after, SecretValue):
        return before, after
    for unpack in (from_gzip, message_pack.to_json):
        old, new = (unpack(value) if value else b"" for value in (before, after))
        if old is None or new is None or max(len(old), len(new)) > INFLATED_BYTES_MAX:
            continue
        if old != new:
            before = old
            after = new
    return before, after


def readable_object(value: bytes) -> dict[str, Any]:
    """Decode a Kubernetes object, and move the text values of a Secret to `stringData`. Raises
    `ObjectError` if the value can't be decoded."""
    content = decode(value)
    if content.get("kind") == "Secret":
        for name, encoded in list((content.get("data") or {}).items()):
            data = base64.b64decode(encoded)
            if is_text(data):
                content.setdefault("stringData", {})[name] = data.decode()
                del content["data"][name]
    return content


def _changed_sections(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Reduce two Kubernetes objects to JSON with the sections that differ, such as `status`.
    Secrets and other values are returned unchanged.

    This saves time, because one page of history can compare thousands of objects."""
    if any(
        isinstance(value, SecretValue) or not value.startswith(MAGIC) for value in (before, after)
    ):
        return before, after
    try:
        old = decode(before)
        new = decode(after)
    except ObjectError:
        return before, after
    for content in (old, new):
        (content.get("metadata") or {}).pop("managedFields", None)
    if old == new or "Secret" in (old.get("kind"), new.get("kind")):
        return before, after
    for name in old.keys() & new.keys():
        if old[name] == new[name]:
            del old[name]
            del new[name]
    return json.dumps(old).encode(), json.dumps(new).encode()


def _text(value: bytes) -> str:
    """The value as text; empty if it is binary."""
    if value.startswith(MAGIC):
        with suppress(ObjectError):
            return json.dumps(readable_object(value))
    return value.decode() if is_text(value) else ""
