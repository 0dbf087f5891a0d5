"""Helpers for the views that write or delete one key.

A write succeeds only if the key still has the mod_revision that the user saw (`base`, or 0 if the
key didn't exist). Each write is recorded in the audit log under the name `action`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError, Writer
from console.domain.byte_text import show
from console.domain.records import Key, Written
from console.models import AuditRow
from console.pages.keys.key_forms import RestoreForm, SeenForm
from console.web.access import ConsoleRequest, WriteRequest
from console.web.key_urls import key_url
from kvserver.admin.batches import Leased
from kvserver.admin.secrets.secret_masks import MASK
from kvserver.admin.values.value_check import Problem, problem_of
from kvserver.client.txn import Delete, Put


def put_key(
    request: WriteRequest, action: str, put: Put, *, base: int, target: str = ""
) -> Written:
    """Put a key if its mod_revision is still `base`, and record that in the audit log. If `target`
    is given, the audit log shows it instead of the key's name."""
    command = etcdctl_for(request.cluster).conditional_write(put, base)
    target = target or show(put.key)
    with recorded(request, action, target, command=command, revision_before=base or None) as row:
        written = request.writer.put(
            put.key, put.value, base_mod_revision=base, lease=put.lease, keeps_lease=put.keeps_lease
        )
        note_result(row, written.is_done, written.revision)
    return written


@contextmanager
def new_lease(request: WriteRequest, seconds: int) -> Iterator[int]:
    """Grant a lease for the key that the `with` block writes, and yield its ID. With 0 `seconds`,
    grant nothing and yield 0.

    The lease is revoked if the block has certainly written nothing. It stays after a write whose
    outcome is unknown, because revoking it would delete the key."""
    if not seconds:
        yield 0
        return
    # With a separate writer, an error page doesn't count the lease as a part of the change.
    writer = Writer(request.cluster)
    command = etcdctl_for(request.cluster).line("lease grant", str(seconds))
    with recorded(request, "grant lease", "", command=command, writer=writer) as row:
        lease = writer.grant_lease(seconds)
        row.target = lease.id_hex
    try:
        yield lease.id
    finally:
        if not any(write.is_applied or write.is_unknown for write in request.writer.sent):
            revoke_unused(request, lease.id)


def revoke_unused(request: WriteRequest, lease: int) -> None:
    """Revoke a lease that the console has granted for a key, unless keys are attached to it."""
    writer = Writer(request.cluster)
    command = etcdctl_for(request.cluster).line("lease revoke", lease)
    try:
        found = request.reader.lease_time(lease, has_keys=True)
        if found.keys or found.is_gone:
            return
        with recorded(request, "revoke lease", found.id_hex, command=command, writer=writer):
            writer.revoke_lease(lease)
    except ClusterError:
        messages.warning(request, f"The new lease {lease:x} couldn't be revoked. It will expire.")


def remove_key(request: WriteRequest, action: str, key: bytes, *, base: int) -> Written:
    """Delete a key if its mod_revision is still `base`."""
    command = etcdctl_for(request.cluster).conditional_write(Delete(key), base)
    with recorded(request, action, show(key), command=command, revision_before=base) as row:
        written = request.writer.delete(key, base_mod_revision=base)
        note_result(row, written.is_done, written.revision)
    return written


def note_result(row: AuditRow, is_done: bool, revision: int) -> None:
    """Record in an audit row whether a transaction was applied or met a conflict."""
    row.outcome = Outcome.DONE if is_done else Outcome.CONFLICT
    row.revision_after = revision


def toast(
    request: ConsoleRequest, verb: str, key: bytes, *, mod: int, to: int, granted: int = 0
) -> None:
    """Show a success message with an Undo button.

    `verb` begins the message, and must be "Deleted" for a deletion. `mod` is the revision of the
    write. `to` is the revision that Undo restores; with 0, Undo deletes the key. Undo also
    revokes the lease that was `granted` for the write.
    """
    expected = 0 if verb == "Deleted" else mod
    undo = key_url(request.cluster, key, "undo_put", mod=expected, to=to, lease=f"{granted:x}")
    messages.success(request, f"{verb} {show(key)} at revision {mod}.", extra_tags=f"undo:{undo}")


def restore_version(
    request: WriteRequest, old: Key, action: str, target: str, preview: Callable[..., HttpResponse]
) -> HttpResponse:
    """Call `preview` to render the page. On POST, write the key version `old` instead, if the key
    still has the mod_revision that the user saw. If it hasn't, `preview` gets that revision."""
    if request.method != "POST":
        return preview()
    base = SeenForm.posted(request).cleaned_or_raise()["base"]
    put = _restoring_put(request, old, base)
    if put is None:
        return preview()
    written = put_key(request, action, put, base=base, target=target)
    if not written.is_done:
        return preview(conflict=base)
    toast(request, "Restored", old.key, mod=written.revision, to=base)
    return redirect(key_url(request.cluster, old.key))


def _restoring_put(request: ConsoleRequest, old: Key, base: int) -> Put | None:
    """Return the `Put` that restores the key version `old`.

    The posted form chooses the lease: "keep" (the key's current lease), "old" (the lease of `old`)
    or "none". If the key has been deleted and `old` had a lease, the user must choose "old" or
    "none". Without that choice, the result is None."""
    choice = RestoreForm.posted(request).cleaned_or_raise()["lease"]
    leased = Leased({"old": Leased.ATTACH, "none": Leased.PERMANENT}.get(choice, Leased.SKIP))
    # Assume that the old lease exists. If it has ended, the cluster rejects the put.
    change = leased.change(old.key, old.value or b"", old.lease, base, lambda _lease: True)
    if change is None:
        return None
    return Put(old.key, old.value or b"", change.lease, change.keeps_lease and choice == "keep")


def value_problem(key: bytes, current: Key | None, value: bytes) -> Problem | None:
    """Return a problem that the user must confirm before a key's `value` is saved, or None.

    The value may have a syntax error, or contain the dots that the console shows instead of a
    secret."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    old_value = current.value if current else None
    before_mask, mask, _ = text.partition(MASK.decode())
    if not mask or MASK in (old_value or b""):
        return problem_of(key, old_value, text)
    lines = before_mask.split("\n")
    message = "These dots stand for hidden text. Reveal the original value, and copy it again"
    return Problem("value", message, line=len(lines), column=len(lines[-1]) + 1)
