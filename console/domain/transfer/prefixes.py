"""Tells a folder from a byte prefix: `/config/prod` also matches `/config/prod-eu/`."""

from __future__ import annotations

import re

SEPARATORS = (b"/", b":", b".")


def _ends_in_name(prefix: bytes) -> bool:
    """Whether a prefix may be a folder without its separator. `/jobs/2026-` is not."""
    return prefix[-1:].isalnum() or prefix[-1:] >= b"\x80"


def neighbour(prefix: bytes, key: bytes) -> bytes:
    """Return the other folder or key through which `key` matches `prefix`. It is empty if the key
    is the prefix itself, or is in the folder of that name."""
    separators = b"/" if b"/" in prefix else b"/:" if re.search(b"[/:]", key) else b"."
    name, *found = re.split(b"([%b])" % separators, key[len(prefix) :], maxsplit=1)[:2]
    return b"".join([prefix, name, *found]) if name and _ends_in_name(prefix) else b""


def aligned(source: bytes, target: bytes) -> tuple[bytes, bytes]:
    """If only one of two prefixes ends with a separator, add it to the other one."""
    if source.endswith(SEPARATORS) and _ends_in_name(target):
        return source, target + source[-1:]
    if target.endswith(SEPARATORS) and _ends_in_name(source):
        return source + target[-1:], target
    return source, target


def common_folder(*keys: bytes) -> bytes:
    """Return the deepest folder that contains all keys."""
    folder = keys[0][: keys[0].rfind(b"/") + 1]
    while not all(key.startswith(folder) for key in keys):
        folder = folder[: folder.rfind(b"/", 0, -1) + 1]
    return folder
