"""Distinguishes a folder from a byte prefix: `/config/prod` also matches `/config/prod-eu/`."""

from __future__ import annotations

import re

from kvserver.admin.imports.scope import ends_in_name

SEPARATORS = (b"/", b":", b".")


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


def with_separator(folder: bytes, separator: bytes) -> bytes:
    """Add `separator` to the name of a folder, unless the name is empty or ends with one."""
    return folder + separator if folder and not folder.endswith(SEPARATORS) else folder


def aligned(source: bytes, target: bytes) -> tuple[bytes, bytes]:
    """If only one of two prefixes ends with a separator, add it to the other one. The empty source
    counts as a folder. A source such as `/jobs/2026-` stays, because it selects parts of names."""
    if not source or source.endswith(SEPARATORS):
        return source, with_separator(target, source[-1:] or b"/")
    if target.endswith(SEPARATORS) and ends_in_name(source):
        return source + target[-1:], target
    return source, target


def renamed(key: bytes, source: bytes, target: bytes) -> bytes:
    """Replace the prefix `source` of a key with `target`. If all keys are copied to /backup/, the
    key /app becomes /backup/app."""
    if not source and target.endswith(b"/"):
        return target + key.removeprefix(b"/")
    return target + key.removeprefix(source)


def common_folder(*keys: bytes) -> bytes:
    """Return the deepest folder that contains all keys."""
    folder = keys[0][: keys[0].rfind(b"/") + 1]
    while not all(key.startswith(folder) for key in keys):
        folder = folder[: folder.rfind(b"/", 0, -1) + 1]
    return folder
