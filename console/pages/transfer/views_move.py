"""Moves or renames a folder: a small one in one transaction, a large one as a job."""

from __future__ import annotations

from itertools import islice
from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import ClusterError
from console.cluster_api.own_access import write_limits
from console.domain.keys.txn import none_newer
from console.domain.roles import Role
from console.domain.transfer.move import BadMove, Move, MovePlan
from console.domain.users.spans import span_of
from console.jobs.transfer.write_batch import command_of
from console.jobs.transfer.write_job import stages
from console.jobs.worker import Busy
from console.models import Job
from console.pages.keys.context import keys_context
from console.pages.keys.writes import note_result
from console.pages.transfer.jobs import begin, busy
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import form_again, sentence
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of
from kvserver.admin.batches import OPS_MAX, Change, batched, txn_of
from kvserver.client.key_ranges import prefix_range

TEMPLATE = "transfer/move.html"
SAMPLE_KEYS = 20
ATOMIC_KEYS_MAX = (OPS_MAX - 1) // 2
"""Each key needs two guards, and the folder needs one."""


@allow(Role.EDITOR, "GET", "POST", writes=True)
def move_keys(request: WriteRequest) -> HttpResponse:
    given = request.POST if request.method == "POST" else request.GET
    fields = {name: given.get(name, "") for name in ("prefix", "to", "existing")}
    page = keys_context("Move or rename") | {"fields": fields}
    if "to" not in given:
        return render(request, TEMPLATE, page)
    base = number_of(request.POST.get("base", ""))
    field = "prefix"
    try:
        source = bytes_of(fields["prefix"])
        if not source:
            raise BadMove("enter the folder to move")
        field = "to"
        overwrites = fields["existing"] == "overwrite"
        move = Move.between(source, bytes_of(fields["to"]), overwrites=overwrites)
        if not base or request.POST.get("step") != "start":
            return _preview(request, move, page)
        if not is_confirmed(request):
            return _preview(request, move, page | {"confirm_error": WRONG_NAME}, 422)
        return _start(request, move, move.plan(request.reader, base), page)
    except (BadAddress, BadMove) as error:
        return render(request, TEMPLATE, page | {"errors": {field: sentence(error)}}, status=422)
    except Busy:
        return busy(request)
    except ClusterError as error:
        return form_again(request, TEMPLATE, error, page)


def _first_batch(request: ConsoleRequest, move: Move, plan: MovePlan) -> list[Change]:
    changes = islice(move.changes(request.reader, plan.base), 2 * ATOMIC_KEYS_MAX)
    return next(batched(changes, together=2), [])


def _preview(
    request: ConsoleRequest, move: Move, page: dict[str, Any], status: int = 200
) -> HttpResponse:
    plan = move.plan(request.reader, 0)
    batch, moved = _first_batch(request, move, plan), move.moved(plan)
    page = page | {
        "move": move,
        "plan": plan,
        "moved": moved,
        "is_atomic": len(batch) == 2 * moved,
        "sample": list(zip(batch[1::2], batch[::2], strict=True))[:SAMPLE_KEYS],
        "cancel_url": list_url(request.cluster, move.source),
        "command": command_of(request.cluster, batch, len(batch)).without_values if batch else None,
    }
    for keys in map(prefix_range, (move.source, move.target)):
        page |= write_limits(request.reader, span_of(keys.start, keys.end))
    return render(request, TEMPLATE, page, status=status)


def _start(request: WriteRequest, move: Move, plan: MovePlan, page: dict[str, Any]) -> HttpResponse:
    batch, moved = _first_batch(request, move, plan), move.moved(plan)
    if not batch:
        return _preview(request, move, page)
    if len(batch) < 2 * moved:
        parameters = {"move": move.to_json(), "base": str(plan.base)}
        job = begin(request, Job.Kind.MOVE, parameters, stages("Keys written", 2 * moved))
        return redirect("key_job", request.cluster.slug, job.pk)
    txn = txn_of(batch)
    txn = txn._replace(guards=(*txn.guards, none_newer(prefix_range(move.source), plan.base)))
    command = etcdctl_for(request.cluster).txn(txn)
    count = f"{moved} key{'s' * (moved != 1)}"
    with recorded(
        request, "move keys", move.description, command=command, revision_before=plan.base
    ) as row:
        result = request.writer.txn(txn)
        note_result(row, result.succeeded, result.revision)
        row.detail = f"{count} moved" if result.succeeded else ""
    if not result.succeeded:
        return _preview(request, move, page | {"was_conflict": True}, 409)
    messages.success(request, f"Moved {count}: {move.description}")
    return redirect(list_url(request.cluster, move.target))
