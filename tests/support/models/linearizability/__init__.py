"""Linearizability checker for etcd's API.

    report = check(operations, events=events)
    assert report.is_linearizable, str(report)

It does no I/O and reads no clock. A history is an iterable of `Operation`s: client, member,
request, time of sending, time of the response, and the response. Times come from one clock of the
observer (seconds, ticks or a step counter). Only their order matters: a call precedes another one
if it was complete *before* (not at) the time when the other was sent.

    Operation("client-1", "m0", rpc.PutRequest(key=b"a", value=b"1"), 1.0, 1.2, response)
    Operation("client-2", "m1", rpc.RangeRequest(key=b"a"), 1.1, 1.3, response)
    Operation("client-3", "m1", rpc.PutRequest(key=b"a", value=b"2"), 1.1)   # unknown outcome
    Operation("client-3", "m1", rpc.PutRequest(), 1.4, 1.5, is_refused=True) # not applied

- Requests and responses are protobuf messages. Put, DeleteRange, Txn (also nested), Range and
  LeaseRevoke are understood. Of other calls only the revision in the header is used.
- Without a response, or after an ambiguous error, the outcome is unknown: the call may have been
  applied once, at any time after it was sent, or never. A refused call (`is_refused`) must not have
  been applied. `tests/support/clients/outcomes.py` classifies gRPC errors.
- A lease that may expire is a `LeaseRevokeRequest` of unknown outcome, sent when it was granted.
- `member` names one process of a member (`m0#2`), because serializable reads may go back after a
  crash. Only serializable reads use it.
- `start` is the state before the first operation; by default an empty store at revision 1.
- `events` is the true log by revision, as in `watch_checks`: from a simulator's state machine, or
  from a watch on all keys. With it, each call is checked separately and all violations are
  reported. Without it, the checker searches for a log that explains every response. Headers of
  acknowledged writes and revisions in reads determine most of it; for the other revisions, calls of
  unknown outcome are tried (the algorithm of Wing and Gong with Lowe's cache of configurations), up
  to `steps_max` times. `report.is_undecided` says that the limit was reached; `report.events` is
  the log that was found.

Checks (spec/kv.md §2, §8, E2, R12):

order      revisions agree with real time: no write is acknowledged before a call that was complete
           when it was sent, no two writes have the same revision, no linearizable read is older
           than a call complete before it, and no write is read before it was sent
local      serializable reads never go back on one member, and return a state that existed
replay     every acknowledged write did exactly what it requested at its revision and returned the
           right response; every read returns the state of the revision in its header
origin     every revision belongs to one call: acknowledged at it, or of unknown outcome and sent
           before any client saw the revision; refused calls have none

The model of the store is `tests/support/models/store.py`, which shares no code with the server.
Compacted revisions are no problem: reads of them are refused.
"""

from __future__ import annotations

from tests.support.models.linearizability.checker import check
from tests.support.models.linearizability.history import Operation, Report, Start, Violation

__all__ = ["Operation", "Report", "Start", "Violation", "check"]
