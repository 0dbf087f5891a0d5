"""The transaction builder: edit the compares and operations, review their effect, and send them."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import ClusterError
from console.domain.byte_text import show
from console.domain.keys.txn import SIGNS, TARGETS, TxnResult, danger
from console.domain.keys.txn_form import OPS, SPANS, TxnForm
from console.domain.roles import Role
from console.pages.keys.context import keys_context
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import form_again
from console.web.key_urls import list_url
from kvserver.admin.batches import OPS_MAX
from kvserver.client.txn import Txn

LEVELS = (
    "This transaction only reads.",
    "This transaction writes keys.",
    "This transaction may delete keys.",
    "This transaction may delete a range of keys.",
)


@allow(Role.EDITOR, "GET", "POST", writes=True)
def build_txn(request: WriteRequest) -> HttpResponse:
    form = TxnForm.from_lists(request.POST.getlist)
    page: dict[str, Any] = {
        **keys_context("Transaction"),
        "targets": TARGETS,
        "signs": SIGNS,
        "spans": SPANS,
        "ops": OPS,
        "cancel_url": list_url(request.cluster, b""),
    }
    step = request.POST.get("step", "edit")
    txn = form.txn()
    if step not in {"review", "start"}:
        return _form(request, form, page)
    too_many = max(len(txn.guards), len(txn.then), len(txn.otherwise)) > OPS_MAX
    if form.has_errors or too_many:
        text = f"More than {OPS_MAX} lines." if too_many else ""
        return _form(request, form, page | {"error": text}, 422)
    if not txn.operations:
        return _form(request, form, page | {"error": "Add at least one operation."}, 422)
    if step == "review":
        return _review(request, form, txn, page)
    if danger(txn) >= 3 and not is_confirmed(request):
        return _review(request, form, txn, page, confirm_error=WRONG_NAME)
    return _send(request, form, txn, page)


def _form(
    request: ConsoleRequest, form: TxnForm, page: dict[str, Any], status: int = 200
) -> HttpResponse:
    context = {**page, "form": form.with_blanks()}
    return render(request, "keys/txn.html", context, status=status)


def _review(
    request: ConsoleRequest, form: TxnForm, txn: Txn, page: dict[str, Any], **extra: Any
) -> HttpResponse:
    level = danger(txn)
    context = {
        **page,
        "form": form,
        "txn": txn,
        "level": level,
        "level_text": LEVELS[level],
        "command": etcdctl_for(request.cluster).txn(txn),
        **extra,
    }
    return render(request, "keys/txn_review.html", context, status=422 if extra else 200)


def _send(request: WriteRequest, form: TxnForm, txn: Txn, page: dict[str, Any]) -> HttpResponse:
    command = etcdctl_for(request.cluster).txn(txn)
    keys = list(dict.fromkeys(show(operation.key) for operation in txn.operations))
    target = ", ".join(keys[:5]) + (f" and {len(keys) - 5} more" if len(keys) > 5 else "")
    try:
        with recorded(request, "txn", target, command=command) as row:
            result: TxnResult = request.writer.txn(txn)
            row.detail = "then" if result.succeeded else "else"
            row.revision_after = result.revision
    except ClusterError as error:
        return form_again(request, "keys/txn.html", error, page | {"form": form.with_blanks()})
    context = {**page, "form": form, "result": result, "command": command}
    return render(request, "keys/txn_done.html", context)
