"""Writes many changes for `kvctl import` and `undelete`, and reports how far it got if it stops.

Each transaction writes only if its keys are unchanged since they were read. So it is safe to send a
transaction again if its response was lost, for example because the leader has failed."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Sequence

from kvserver.admin.batches import Change, halves, is_too_large, transactions
from kvserver.admin.imports.lists import ListGuard
from kvserver.client import CallFailed
from kvserver.client.errors import TRANSIENT_CODES
from kvserver.tools.cli.arguments import EXIT_FAILED, CommandFailed
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.connection import Connection, failure_text
from kvserver.tools.kvctl.interruption import Interruption, deferred_signals
from kvserver.tools.kvctl.ranges import read_keys

ATTEMPTS_MAX = 4
"""How often a transaction is sent. Each attempt waits up to --command-timeout for a leader."""

Advice = Callable[[Sequence[Change]], str]
"""Returns the text that tells the user how to write the remaining changes."""


def write_if_unmodified(
    connection: Connection,
    changes: Sequence[Change],
    advice: Advice,
    guard: ListGuard | None = None,
) -> None:
    """Write `changes`, in one transaction if they fit. Raises `CommandFailed` if another
    client has modified one of the keys, a request fails for good, or a signal arrives."""
    sys.stdout.flush()
    with deferred_signals() as interruption:
        writer = _Writer(connection, changes, interruption, guard or ListGuard({}))
        try:
            writer.write_all()
        except CallFailed as failure:
            text = f"{failure_text(failure)}\n{writer.report(advice)}"
            status = interruption.status or EXIT_FAILED
            raise CommandFailed(text, status, failure.endpoint) from None
        except CommandFailed as failure:
            raise CommandFailed(f"{failure}\n{writer.report(advice)}", failure.code) from None


class _Writer:
    def __init__(
        self,
        connection: Connection,
        changes: Sequence[Change],
        interruption: Interruption,
        guard: ListGuard,
    ) -> None:
        self._connection = connection
        self._changes = changes
        self._interruption = interruption
        self._guard = guard
        self._batches = deque(transactions(changes))
        """The transactions that remain, beginning with the current one."""
        self._written_count = 0
        self._unconfirmed_count = 0
        """The size of the current transaction, if it may have been applied."""

    def write_all(self) -> None:
        while self._batches:
            batch = self._batches[0]
            try:
                self._write(batch)
            except CallFailed as failure:
                if not is_too_large(failure) or self._unconfirmed_count:
                    raise
                # A client can't read the members' limits, so it finds them by halving.
                first, second = self._halves(batch, failure)
                self._batches[0] = second
                self._batches.appendleft(first)
            else:
                self._batches.popleft()
                self._written_count += len(batch)
                self._unconfirmed_count = 0

    def _halves(self, batch: Sequence[Change], failure: CallFailed) -> list[list[Change]]:
        if len(batch) == 1:
            raise CommandFailed(
                f"{failure_text(failure)}\nThe key {one_line(batch[0].key)} doesn't fit into a "
                "request. Make its value smaller, or raise --max-request-bytes"
            )
        if len(batch) == len(self._changes):
            print("The change exceeds the limits of one transaction, so it is written in parts.")
        return halves(batch)

    def _write(self, batch: Sequence[Change]) -> None:
        for attempt in range(1, ATTEMPTS_MAX + 1):
            if self._interruption.name:
                text = f"interrupted by {self._interruption.name}"
                raise CommandFailed(text, self._interruption.status)
            try:
                response = self._connection.client.txn(*self._guard.txn_of(batch))
                # An earlier attempt may have been applied.
                if response.succeeded or (self._unconfirmed_count and self._is_stored(batch)):
                    self._guard.note_written(batch, response.header.revision)
                    return
                raise CommandFailed("another client has changed one of the keys or lists meanwhile")
            except CallFailed as failure:
                if failure.is_outcome_unknown:
                    self._unconfirmed_count = len(batch)
                if failure.code not in TRANSIENT_CODES or attempt == ATTEMPTS_MAX:
                    raise

    def _is_stored(self, batch: Sequence[Change]) -> bool:
        found = read_keys(self._connection, (change.key for change in batch))
        return [kv.value if kv else None for kv in found] == [change.value for change in batch]

    def report(self, advice: Advice) -> str:
        rest = [change for batch in self._batches for change in batch]
        text = f"{self._written_count} of {len(self._changes)} keys were written"
        if self._unconfirmed_count:
            text += f", and possibly {self._unconfirmed_count} more"
        text += f". {advice(rest)}"
        if (other_advice := advice(rest[self._unconfirmed_count :])) != advice(rest):
            text += f"\nIf that is refused, the last transaction was applied. {other_advice}"
        return text
