"""Explains why the record of a change lacks its author, for kvctl and the console."""

from __future__ import annotations

from collections.abc import Collection

NO_RECORD = "no member had a record of it, as after a crash or a restore, or because it is too old"


def why_unknown(request: str, unanswered: Collection[str], etcd_members: Collection[str]) -> str:
    """Return why no member has reported the client of a change, as a part of a sentence.

    `request` is the kind of request, if any member has recorded the change. The collections have
    the names of the members that gave no records."""
    causes = []
    if unanswered:
        causes.append(f"{', '.join(sorted(unanswered))} didn't answer")
    if etcd_members:
        verb = "runs" if len(etcd_members) == 1 else "run"
        causes.append(f"{', '.join(sorted(etcd_members))} {verb} etcd, which records no authors")
    cause = ", and ".join(causes)
    if request == "LeaseRevoke":
        return f"a lease expired or was revoked; {cause}" if cause else "a lease expired"
    if request and not cause:
        return "no member had its address, as after a crash or with a Unix socket"
    return cause or NO_RECORD
