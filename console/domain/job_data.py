"""The JSON that a job stores in its database row, in `Job.steps` and `Job.result`.

| kind of job                         | steps       | result        |
|-------------------------------------|-------------|---------------|
| Free up space                       | `SpaceStep` | `SpaceResult` |
| size scan                           | `JobStep`   | `SizesResult` |
| saving or reading a snapshot        | `JobStep`   | empty         |
| comparison                          | `JobStep`   | `PlanResult`  |
| import, copy, move, delete, restore | `WriteStep` | `PlanResult`  |

The rows outlive an upgrade. A new field must therefore be optional, and any other change needs a
migration of the console's database."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal, NotRequired, TypedDict

StepState = Literal[
    "waiting",
    "blocked",
    "running",
    "done",
    "failed",
    "refused",
    "aborted",
    "interrupted",
    "unknown",
    "not run",
]


class JobStep(TypedDict):
    id: str
    member: str
    """The step's title: the name of a member or a file, or a text such as "Live keys"."""
    state: StepState
    detail: str
    done: int
    total: int
    before: list[int] | None
    after: list[int] | None
    """If the step changes a member's database, [file size, bytes in use] before and after it."""
    seconds: float | None


class SpaceStep(JobStep, total=False):
    """A step of "Free up space". It gets these fields when it begins to defragment a member."""

    endpoint: str
    pauses_member: bool
    """Whether the member serves no requests meanwhile, which is the case for etcd."""


class SpaceResult(TypedDict, total=False):
    revision: int
    """The revision to compact at."""
    despite: list[str]
    """The IDs of the cluster's problems that the user has accepted."""
    expected: dict[str, int | None]
    """The estimated file size after the job, by member ID. It is None after a compaction."""
    learners: list[str]
    left_out: list[str]
    """The names of the learners, and of the voters, that the job doesn't defragment."""
    bytes_a_day: int
    days: int
    """The growth of the database, and the time after which it will reach its quota."""


class MemberSizes(TypedDict):
    label: str
    size: int
    in_use: int
    quota: int


class SizesResult(TypedDict, total=False):
    """The results of a size scan. Each step adds its own, so a stopped scan has only some."""

    members: list[MemberSizes]
    revision: int
    """The revision at which the live keys were read."""
    compacted: int
    newest: int
    read_to: int
    """The history after `compacted` was read up to this revision."""
    leases: int
    depth: int
    """The number of path segments in the longest measured prefixes."""


class WriteStep(JobStep, total=False):
    """The only step of a job that writes many keys. It gets these fields while it runs."""

    written: dict[str, int]
    """The number of written keys for each kind of change."""
    skipped: list[str]
    """The names of the first keys that were skipped because they had changed."""
    skipped_count: int
    unselected: int
    """The number of keys in the preview that the user didn't select."""
    too_large: list[str]
    """The names of the first keys that the cluster has refused as too large."""
    too_large_count: int
    revisions: list[int]
    """The revisions of the first and the last transaction."""
    is_unconfirmed: bool
    """True while the outcome of a write is unknown."""
    remaining: int | None
    """The number of keys in a moved or deleted folder after the last write, or None if they
    couldn't be counted."""


class Reason(StrEnum):
    """The reasons for a stopped change to many keys that the job's page handles."""

    FULL = "full"
    DENIED = "denied"
    TOO_LARGE = "too large"


class PlanResult(TypedDict):
    """Describes a job that computes or applies a plan (jobs/transfer/plan.py). `title`, `folder`
    and `source` are copies of the plan's facts, because the job is kept longer than its plan."""

    plan: str
    """The plan's token."""
    first: str
    """The token that a job shares with all jobs that resume it. They are undone together."""
    title: str
    folder: str
    source: NotRequired[str | None]
    undoes: NotRequired[str]
    """For an undo, the `first` of the jobs that it undoes."""
    form_url: NotRequired[str]
    """For a comparison, the form in which the user can correct the request."""
    reason: NotRequired[Reason]


JobResult = SpaceResult | SizesResult | PlanResult
