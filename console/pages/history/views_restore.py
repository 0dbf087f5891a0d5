"""Restores an old version of a key in one guarded transaction, with a choice of lease."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.byte_text import show
from console.domain.records import Key, LeaseTime
from console.domain.roles import Role
from console.domain.values.diff import compare_bytes
from console.pages.keys.context import key_context, lease_of
from console.pages.keys.writes import put_key, restore_command, toast
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt
from console.web.key_urls import key_of, key_url, number_of
from kvserver.client.txn import Put


@allow(Role.EDITOR, "GET", "POST", writes=True)
def restore_key(request: WriteRequest) -> HttpResponse:
    """Show the diff, then write the old value and offer an undo."""
    name, revision = key_of(request), number_of(request.GET.get("rev", ""))
    base = number_of(request.POST.get("base", ""))
    page = key_context(name) | {"tab": "history", "revision": revision}
    tried = f"Putting back the key {show(name)} as of revision {revision}"
    more = {"newest_url": key_url(request.cluster, name)}
    with attempt(tried, **page, **more):
        old, newest = request.reader.key(name, revision)
        if old is None or not revision:
            return render(request, "keys/absent.html", {**page, "newest": newest}, status=404)
        if request.method != "POST":
            return _plan(request, old, page)
        return _restore(request, old, base, page)


def _plan(
    request: ConsoleRequest, old: Key, page: dict[str, Any], conflict: int | None = None
) -> HttpResponse:
    """`conflict`: the revision that the user had seen before the key was changed by someone
    else."""
    now, newest = request.reader.key(old.key)
    lease = lease_of(request, old)
    context = {
        **page,
        "old": old,
        "now": now,
        "newest": newest,
        "diff": compare_bytes(now.value if now else None, old.value),
        "is_same": now is not None and now.value == old.value,
        "old_lease": lease if _may_attach(lease, now) else None,
        "conflict": conflict,
        "command": restore_command(request, old, now),
    }
    return render(request, "history/restore.html", context, status=200 if conflict is None else 409)


def _may_attach(lease: LeaseTime | None, now: Key | None) -> bool:
    """The version's own lease is a choice when it still lives and the key has another."""
    return bool(lease and lease.remaining_seconds >= 0 and (not now or now.lease != lease.id))


def _restore(request: WriteRequest, old: Key, base: int, page: dict[str, Any]) -> HttpResponse:
    """`lease` chooses: keep (the current lease of the key), old (that of the version), none."""
    choice = request.POST.get("lease", "none")
    keeps_lease = choice == "keep" and base > 0
    lease = old.lease if choice == "old" else 0
    assert old.value is not None
    put = Put(old.key, old.value, lease, keeps_lease)
    target = f"{show(old.key)} as of revision {page['revision']}"
    written = put_key(request, "put back key", put, base=base, target=target)
    if not written.is_done:
        return _plan(request, old, page, conflict=base)
    toast(request, "Restored", old.key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, old.key))
