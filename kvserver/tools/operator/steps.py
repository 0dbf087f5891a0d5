"""The steps that the operator can take. Each can be repeated: an operator that ends in the middle
of one takes it again (spec/operator.md R2).

`str(step)` is the text of the event that users read.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Step:
    """Nothing to do."""

    def __str__(self) -> str:
        return "The cluster is as it should be"


@dataclass(frozen=True, slots=True)
class Wait(Step):
    """Something outside has to happen first."""

    reason: str
    is_problem: bool = False
    """Whether it needs the user's attention."""

    def __str__(self) -> str:
        return self.reason


@dataclass(frozen=True, slots=True)
class CreateVolume(Step):
    """A place for one more member, which hasn't joined yet."""

    name: str

    def __str__(self) -> str:
        return f"Created the volume of new member {self.name}"


@dataclass(frozen=True, slots=True)
class StartPod(Step):
    """A pod on a volume that exists."""

    name: str
    founds_cluster: bool = False
    forces_new_cluster: bool = False

    def __str__(self) -> str:
        if self.founds_cluster:
            return f"Started {self.name}, the first member of the new cluster"
        if self.forces_new_cluster:
            return f"Started {self.name} as the only member, with the data it has"
        return f"Started member {self.name}"


@dataclass(frozen=True, slots=True)
class StopPod(Step):
    name: str
    reason: str

    def __str__(self) -> str:
        return f"Stopped the pod of {self.name}: {self.reason}"


@dataclass(frozen=True, slots=True)
class DeleteVolume(Step):
    name: str

    def __str__(self) -> str:
        return f"Deleted the volume of {self.name}, which is no longer a member"


@dataclass(frozen=True, slots=True)
class NoteFormed(Step):
    """Record at the volume and in the status that this cluster exists."""

    name: str

    def __str__(self) -> str:
        return "The cluster has been formed"


@dataclass(frozen=True, slots=True)
class NoteJoined(Step):
    """Record at the volume that its member is in the member list."""

    name: str

    def __str__(self) -> str:
        return f"{self.name} is in the member list"


@dataclass(frozen=True, slots=True)
class NoteRecovered(Step):
    """Record that the cluster goes on with this member's data, and retire all other volumes."""

    name: str

    def __str__(self) -> str:
        return f"The cluster continues with the data of {self.name}; the other volumes are kept"


@dataclass(frozen=True, slots=True)
class AddLearner(Step):
    name: str

    def __str__(self) -> str:
        return f"Added {self.name} to the member list as a learner"


@dataclass(frozen=True, slots=True)
class Promote(Step):
    name: str
    member_id: int

    def __str__(self) -> str:
        return f"Promoted {self.name} to a voting member"


@dataclass(frozen=True, slots=True)
class RemoveMember(Step):
    name: str
    member_id: int
    reason: str

    def __str__(self) -> str:
        return f"Removed {self.name} from the member list: {self.reason}"


@dataclass(frozen=True, slots=True)
class MoveLeader(Step):
    member_id: int
    name: str

    def __str__(self) -> str:
        return f"Moved the leadership to {self.name}"


@dataclass(frozen=True, slots=True)
class EnableAuth(Step):
    def __str__(self) -> str:
        return "Enabled authentication"


@dataclass(frozen=True, slots=True)
class AnnounceDowngrade(Step):
    version: str

    def __str__(self) -> str:
        return f"Announced the downgrade to {self.version}"


@dataclass(frozen=True, slots=True)
class FreeSpace(Step):
    """Compact, defragment one member after the other, disarm the alarm (R12)."""

    def __str__(self) -> str:
        return "Freed the space of deleted keys and disarmed the NOSPACE alarm"
