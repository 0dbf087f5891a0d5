"""Distinguishes a folder from a byte prefix: `/config/prod` also matches `/config/prod-eu/`."""

from __future__ import annotations

import re

from kvserver.admin.imports.naming import ends_in_name


def neighbour(prefix: bytes, key: bytes) -> bytes:
    """Return the folder or key that `prefix` probably matches by accident.

    For the prefix `/prod` and the key `/prod-eu/a`, that is `/prod-eu/`. The result is empty for
    the keys `/prod` and `/prod/a`."""
    separators = _likely_separators(prefix, key)
    rest_of_name = re.match(b"[^%b]+[%b]?" % (separators, separators), key[len(prefix) :])
    if rest_of_name and ends_in_name(prefix):
        return prefix + rest_of_name.group()
    return b""


def _likely_separators(prefix: bytes, key: bytes) -> bytes:
    """Guess which characters separate the folders of this key."""
    if b"/" in prefix:
        return b"/"
    if b"/" in key or b":" in key:
        return b"/:"
    return b"."


def _ends_in_separator(folder: bytes) -> bool:
    """A dot separates the names in `com.example.`, but not in `/Acme Inc.`."""
    is_dotted = folder.endswith(b".") and b"/" not in folder and not ends_in_name(folder)
    return is_dotted or folder.endswith((b"/", b":"))


def with_separator(folder: bytes, separator: bytes) -> bytes:
    """Add `separator` to the name of a folder, unless the name is empty or ends with one."""
    is_complete = not folder or folder.endswith(separator) or _ends_in_separator(folder)
    return folder if is_complete else folder + separator


def aligned(source: bytes, target: bytes) -> tuple[bytes, bytes]:
    """If only one of two prefixes ends with a separator, add it to the other one. The empty source
    counts as a folder. A source such as `/jobs/2026-` stays, because it selects parts of names."""
    if not source or _ends_in_separator(source):
        return source, with_separator(target, source[-1:] or b"/")
    if _ends_in_separator(target) and ends_in_name(source):
        return source + target[-1:], target
    return source, target


def common_folder(*keys: bytes) -> bytes:
    """Return the deepest folder that contains all keys."""
    folder = keys[0][: keys[0].rfind(b"/") + 1]
    while not all(key.startswith(folder) for key in keys):
        folder = folder[: folder.rfind(b"/", 0, -1) + 1]
    return folder
