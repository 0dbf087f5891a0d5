"""Decides whether the deletions of an import suggest a wrong file."""

from __future__ import annotations


def objection(count: int, total: int, expected_count: int | None, suspicion: str = "") -> str:
    """Return why `count` of `total` items may not be deleted, or "" if they may. The reason
    continues a sentence such as "the import would delete 5 of 6 keys, ".

    A user who states the exact number may delete anything. No deletions are always allowed, so that
    an import can be repeated. `suspicion` is the caller's own reason against the deletions."""
    if count in (0, expected_count):
        return ""
    if expected_count is not None:
        return f"but you expect {expected_count}"
    return suspicion or ("which is more than half" if 2 * count > total else "")
