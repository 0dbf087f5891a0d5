"""Writes the changes of an import or a rewind in batches, each with an audit log row."""

from __future__ import annotations

from typing import Any

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError, OutcomeUnknown, Writer
from console.commands.command import Command
from console.domain.transfer.batches import BatchResult, failed, result_of
from console.models import Cluster
from kvserver.admin.batches import Change, txn_of

COMMAND_OPS_MAX = 8
"""The maximum number of operations shown in the etcdctl command for a batch of writes."""


def write_batch(
    actor: Any, writer: Writer, action: str, target: str, number: int, batch: list[Change]
) -> BatchResult:
    """Write one batch in a transaction and record it in the audit log. `actor` is the request, or
    the `Actor` of a job."""
    text = f"{target} · batch {number}, {len(batch)} key{'s' if len(batch) > 1 else ''}"
    command = command_of(actor.cluster, batch, len(batch))
    try:
        with recorded(actor, action, text, command=command, writer=writer) as row:
            result = result_of(number, batch, writer.txn(txn_of(batch)))
            row.outcome = Outcome.DONE if result.state == "done" else Outcome.CONFLICT
            row.revision_after = result.revision
            return result
    except ClusterError as error:
        state = "unknown" if isinstance(error, OutcomeUnknown) else "failed"
        return failed(number, batch, state, f"{error.code}: {error.message}")


def command_of(cluster: Cluster, batch: list[Change], count: int) -> Command:
    """Return the etcdctl command that writes `batch`, shortened if it is long. `count` is the
    number of changes in all batches."""
    tool = etcdctl_for(cluster)
    if len(batch) == count <= COMMAND_OPS_MAX:
        return tool.txn(txn_of(batch))
    shown = batch[:COMMAND_OPS_MAX]
    comment = f"the first {len(shown)} of {count} keys; all are one txn"
    return tool.txn(txn_of(shown)).under(comment)
