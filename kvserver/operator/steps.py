"""The steps that the operator can take. Each is idempotent: an operator that is interrupted during
a step repeats it (spec/operator.md R2).

`str(step)` is the text of the event that users read.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass


@dataclass(frozen=True, slots=True)
class Step:
    """The base class of the operator's actions. A plain `Step` means there is nothing to do."""

    EVENT = "The cluster matches its spec"

    @property
    def is_action(self) -> bool:
        return type(self) not in (Step, Wait)

    def __str__(self) -> str:
        return self.EVENT.format(**asdict(self))


@dataclass(frozen=True, slots=True)
class Wait(Step):
    """An operator step that changes nothing, because it waits for an event such as a pod start."""

    reason: str
    is_problem: bool = False
    """Whether the reason for waiting needs the user's attention."""

    EVENT = "{reason}"


@dataclass(frozen=True, slots=True)
class CreateVolume(Step):
    """An operator step that creates the volume of a new member, which joins later."""

    name: str

    EVENT = "Created the volume of new member {name}"


@dataclass(frozen=True, slots=True)
class StartPod(Step):
    """An operator step that starts a member's pod on its existing volume."""

    name: str
    image: str
    converts_to_etcd: bool = False
    founds_cluster: bool = False
    forces_new_cluster: bool = False
    joins_cluster: bool = False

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

    EVENT = "Stopped the pod of {name}: {reason}"


@dataclass(frozen=True, slots=True)
class UpdatePod(Step):
    """An operator step that stops a pod, so that the member restarts with the spec's image and
    settings. After any other stop, a member keeps its old image and settings (spec/operator.md
    R8)."""

    name: str

    EVENT = "Stopped the pod of {name}: its settings have changed"


@dataclass(frozen=True, slots=True)
class RequireData(Step):
    """An operator step for a new member that has received its data. From then on, the server
    refuses to start with an empty data directory (spec/operator.md R3)."""

    name: str

    EVENT = "{name} has its data, and will not start without it"


@dataclass(frozen=True, slots=True)
class RetireVolume(Step):
    """An operator step that labels a volume as *retired*: its data is kept, but no longer used."""

    name: str

    EVENT = "Kept the volume of {name}, which is no longer a member"


@dataclass(frozen=True, slots=True)
class DeleteUnboundClaim(Step):
    """An operator step that deletes a PersistentVolumeClaim which never got a volume."""

    name: str

    EVENT = "Deleted the unbound PersistentVolumeClaim {name}, because the spec has changed"


@dataclass(frozen=True, slots=True)
class NoteFormed(Step):
    """An operator step that records that the cluster has been bootstrapped. The fact is stored on
    the first member's volume and in the EtcdCluster's status."""

    name: str

    EVENT = "The cluster has been formed"


@dataclass(frozen=True, slots=True)
class NoteJoined(Step):
    """An operator step that labels a member's volume once the member has joined the cluster."""

    name: str

    EVENT = "{name} is in the member list"


@dataclass(frozen=True, slots=True)
class BeginRecovery(Step):
    """An operator step that begins the recovery from a lost quorum, by labeling the volume of the
    member whose data is kept. All pods have ended before this step, so no write can follow. The
    label lets a restarted operator continue the recovery."""

    name: str

    EVENT = "Began to recover the cluster from the data of {name}"


@dataclass(frozen=True, slots=True)
class CancelRecovery(Step):
    """An operator step that ends an unfinished recovery, because the chosen member's volume is
    retired or gone, or the other members have a quorum."""

    name: str
    reason: str

    EVENT = "Canceled the recovery from the data of {name}: {reason}"


@dataclass(frozen=True, slots=True)
class NoteRecovered(Step):
    """An operator step that completes the recovery from a lost quorum. It marks the volumes of the
    dropped members as retired."""

    name: str

    EVENT = "The cluster continues with the data of {name}; the other volumes are kept"


@dataclass(frozen=True, slots=True)
class AddLearner(Step):
    name: str

    EVENT = "Added {name} to the member list as a learner"


@dataclass(frozen=True, slots=True)
class Promote(Step):
    name: str
    member_id: int

    EVENT = "Promoted {name} to a voting member"


@dataclass(frozen=True, slots=True)
class RemoveMember(Step):
    name: str
    member_id: int
    reason: str

    EVENT = "Removed {name} from the member list: {reason}"


@dataclass(frozen=True, slots=True)
class DisarmAlarm(Step):
    member_id: int

    EVENT = "Disarmed the alarms of {member_id:x}, which is no longer a member"


@dataclass(frozen=True, slots=True)
class MoveLeader(Step):
    member_id: int
    name: str

    EVENT = "Moved the leadership to {name}"


@dataclass(frozen=True, slots=True)
class EnableAuth(Step):
    EVENT = "Enabled authentication"


@dataclass(frozen=True, slots=True)
class ChangePassword(Step):
    EVENT = "Changed the password of user root"
