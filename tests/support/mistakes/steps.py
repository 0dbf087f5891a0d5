"""The steps of a history. A step that doesn't fit the situation does nothing."""

from __future__ import annotations

import io
import random
import shutil
import subprocess
import tempfile
import traceback
from collections import Counter
from contextlib import closing, redirect_stderr, suppress
from pathlib import Path
from typing import NamedTuple

import grpc

from kvserver.client import CallFailed
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import read_record
from kvserver.testing.process import polls
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.mistakes.site import (
    CALL_SECONDS,
    ELECTION_SECONDS,
    SPEED_FLAGS,
    Lineage,
    Machine,
    Site,
    Violation,
    is_refused_as_repetition,
)
from tests.support.programs.etcd_binaries import etcd_release

FORCE = "--force-new-cluster"
EXISTING = "--initial-cluster-state=existing"
INCIDENTS = 3


class Backup(NamedTuple):
    path: Path
    required: frozenset[str]
    allowed: frozenset[str]


class LostDisk(NamedTuple):
    """A data directory that may come back, with the flags that it was used with."""

    machine: Machine
    path: Path
    lineage: Lineage
    initial_cluster: str


def run_history(seed: int, directory: Path) -> Counter[str]:
    """Run the history of `seed`, and return how much it has checked. Raises `Violation`."""
    with closing(Site(directory)) as site:
        operator = Operator(site, random.Random(seed))
        try:
            operator.run(seed)
        except Violation as violation:
            steps = "\n  ".join(operator.journal)
            raise Violation(f"seed {seed}: {violation}, after:\n  {steps}") from None
        return site.counts


def run_reporting(seed: int) -> Counter[str]:
    """Run a history in a temporary directory, and print its result."""
    directory = Path(tempfile.mkdtemp(prefix=f"keydeck-mistakes-{seed}-"))
    try:
        counts = run_history(seed, directory)
    except Exception as error:
        text = "".join(traceback.format_exception(error, limit=-2))
        print(f"seed {seed} failed; its files are in {directory}\n{text}", flush=True)
        return Counter(["failed histories"])
    shutil.rmtree(directory)
    incidents = [name.split()[-1] for name in counts if name.startswith("incidents")]
    print(f"seed {seed} passed: {', '.join(incidents)}", flush=True)
    return counts + Counter(["passed histories"])


class Operator:
    """Runs three machines, and makes mistakes. Each machine keeps its flags until a step changes
    them, as if they were in a systemd unit."""

    def __init__(self, site: Site, rng: random.Random) -> None:
        self.journal: list[str] = []
        self._site = site
        self._rng = rng
        self._machines = site.machines
        self._backups: list[Backup] = []
        self._lost: LostDisk | None = None

    def run(self, seed: int) -> None:
        rng = self._rng
        first = self._machines[0]
        founders = self._machines if rng.random() < 0.4 else [first]
        for machine in founders:
            _configure(machine, founders)
        is_late = len(founders) > 1 and rng.random() < 0.4
        self.start(*(founders[:2] if is_late else founders))
        if is_late:
            self.write()
            self.late_first_start(founders[2])
        self.grow(first)
        # These two need a healthy cluster, so they come first.
        if opening := {4: self.roll_out_without_volumes, 8: self.roll_back_one}.get(seed % 10):
            self.write()
            if len(self._site.serving) == len(self._machines):
                opening()
                self._site.counts[f"incidents: {opening.__name__}"] += 1
        for _ in range(INCIDENTS):
            self.write()
            if not self._backups or rng.random() < 0.5:
                self.save_snapshot()
                self.write()
            forgotten = [machine for machine in self._machines if FORCE in machine.process.flags]
            machine = rng.choice([first, *self._machines, *forgotten * 6])
            weights = {
                self.empty: 3,
                self.lose_disk: 4,
                self.bring_disk_back: 6 if self._lost else 0,
                self.found_again: 1,
                self.restore: 2,
                self.restore_all: 2,
                self.force: 3,
                self.power_failure: 8 if forgotten else 1,
                self.remove: 1,
            }
            [incident] = rng.choices(list(weights), list(weights.values()))
            if rng.random() < 0.6:  # let the machine fall behind
                self.stop(machine)
                self.write()
            incident(machine)
            self._site.counts[f"incidents: {incident.__name__}"] += 1
            self.write()
            if rng.random() < (0.8 if FORCE in machine.process.flags else 0.3):
                self.grow(machine)
            self.start_old_members()
        self.write()
        self._site.await_watchers()
        self.finish()

    def finish(self) -> None:
        """End the cause of every refusal, but delete no file. If enough of the newest cluster's
        data is left, all its members must then serve."""
        lineages = [m.lineage for m in self._machines if m.lineage and m.lineage.members]
        lineage = max(lineages, key=lambda each: each.number, default=None)
        if lineage is None:
            return
        listed = [m for m in self._machines if m.process.peer_url in lineage.members]
        belonging = [machine for machine in listed if _belongs(machine, lineage)]
        voters = [m for m in listed if not lineage.members[m.process.peer_url].isLearner]
        intact = [m for m in voters if m in belonging and m.lineage and not m.is_outdated]
        is_pair = len(voters) == 2 and intact and set(voters) <= set(belonging)
        if not (is_pair or 2 * len(intact) > len(voters)):
            return
        self.stop(*self._machines)
        for machine in belonging:
            _configure(machine, listed, EXISTING)
        self._note("end all causes, and start", *belonging)
        self._site.start(*intact)
        self._site.expect_service(belonging)

    # -- incidents

    def late_first_start(self, late: Machine) -> None:
        """Start a founder after the others have written, and perhaps while one of them is down."""
        if self._rng.random() < 0.5:
            self.stop(self._machines[1])
            self.start(late)
            self.write()
        self._note("start", *self._machines)
        self._site.expect_service(self._machines)

    def roll_out_without_volumes(self) -> None:
        """Restart the members in turn with empty directories, and then mount the volumes again."""
        first, second, third = self._rng.sample(self._machines, 3)
        lineage = first.lineage
        for machine in first, second:
            self.stop(machine)
            self._note("omit the volume of", machine)
            shutil.move(machine.process.data_dir, f"{machine.process.data_dir}.volume")
            self._wipe(machine)
            _configure(machine, self._machines, EXISTING)
            self._site.expect_service([machine])
            self.write()
        if not is_refused_as_repetition(second):
            raise Violation("a majority was refilled from empty directories")
        self.stop(first, second)
        for machine in first, second:
            self._wipe(machine)
            shutil.move(f"{machine.process.data_dir}.volume", machine.process.data_dir)
            machine.lineage = lineage
        self._note("mount the volumes of", first, second)
        self._site.expect_service([first, second, third])

    def roll_back_one(self) -> None:
        """Put an old copy of a directory back after a change of leader, as kubeadm does."""
        machine = self._rng.choice(self._machines)
        data_dir = machine.process.data_dir
        self.stop(*self._machines)
        self._note("copy the directory of", machine)
        shutil.copytree(data_dir, f"{data_dir}.copy")
        self._site.expect_service(self._machines)
        self.write()
        self.stop(machine)
        self._note("roll back", machine)
        shutil.rmtree(data_dir)
        shutil.move(f"{data_dir}.copy", data_dir)
        self._site.expect_service(self._machines)

    def lose_disk(self, machine: Machine) -> None:
        """Lose a data directory, and start the member with --initial-cluster-state existing."""
        lineage = machine.lineage
        process = machine.process
        if lineage is None or process.peer_url not in lineage.members or machine.is_outdated:
            return
        listed = [m for m in self._machines if m.process.peer_url in lineage.members]
        others = [other for other in listed if other is not machine]
        has_intact_peers = (
            bool(others)
            and _belongs(machine, lineage)
            and all(other.lineage is lineage and other in self._site.serving for other in others)
        )
        is_outage = self._rng.random() < 0.3
        self.stop(*(self._machines if is_outage else [machine]))
        self._note("lose the disk of", machine)
        path = self._site.directory / f"lost-{len(self.journal)}"
        shutil.move(process.data_dir, path)
        self._lost = LostDisk(machine, path, lineage, process.initial_cluster)
        self._wipe(machine)
        _configure(machine, listed, EXISTING)
        if is_outage and others:
            self.start(self._rng.choice(others))
        if has_intact_peers and not is_outage:
            self._site.expect_service([machine])
        else:
            self.start(machine)

    def bring_disk_back(self, _: Machine) -> None:
        """Mount a lost directory again, and start it next to some of the others."""
        machine, path, lineage, initial_cluster = self._lost
        self._lost = None
        others = [other for other in self._machines if other is not machine]
        self.stop(machine, *self._rng.sample(others, self._rng.randint(0, 2)))
        self._note("bring back the disk of", machine)
        self._wipe(machine)
        shutil.move(path, machine.process.data_dir)
        machine.lineage = lineage
        machine.is_outdated = True
        machine.process.initial_cluster = initial_cluster
        machine.process.flags = SPEED_FLAGS
        self.start(machine, self._rng.choice(others))

    def found_again(self, machine: Machine) -> None:
        """Rebuild the cluster on purpose, on one machine or on most. That must work."""
        self.stop(*self._machines)
        founders = self._rng.choice([[machine], self._machines])
        started = founders[: self._rng.choice([2, 3])]
        self._note("found again on", *started)
        for each in started:
            self._wipe(each)
            _configure(each, founders)
        self._site.expect_service(started)

    def remove(self, machine: Machine) -> None:
        """Remove a member, which leaves two voters for the next incident."""
        serving = self._site.serving
        others = [m for m in serving if m is not machine and m.lineage is machine.lineage]
        listed = machine.lineage.members.get(machine.process.peer_url) if others else None
        if len(others) == 2 and listed:
            self.stop(machine)
            self._note("remove", machine)
            self._site.check()
            with suppress(grpc.RpcError):
                request = rpc.MemberRemoveRequest(ID=listed.ID)
                others[0].member.cluster.MemberRemove(request, CALL_SECONDS)

    def power_failure(self, first: Machine) -> None:
        self.stop(*self._machines)
        self.start(first)

    def empty(self, machine: Machine) -> None:
        """Lose a data directory, and start the member with its usual flags."""
        process = machine.process
        if "," in process.initial_cluster and EXISTING not in process.flags:
            self._empty_cofounders(machine)
            return
        self.stop(*(self._machines if self._rng.random() < 0.7 else [machine]))
        self._note("empty", machine)
        self._wipe(machine)
        self.start(machine)

    def _empty_cofounders(self, machine: Machine) -> None:
        """Start a majority of which one or both members are empty. `machine` may lag behind."""
        other = self._rng.choice([m for m in self._machines if m is not machine])
        emptied = self._rng.choice([[machine], [other], [machine, other]])
        self.stop(*(self._machines if self._rng.random() < 0.8 else [machine, other]))
        self._note("empty", *emptied)
        for each in emptied:
            self._wipe(each)
        self.start(machine, other)

    def restore(self, machine: Machine) -> None:
        self.stop(*(self._machines if self._rng.random() < 0.7 else [machine]))
        self._restore([machine])

    def restore_all(self, _: Machine) -> None:
        self.stop(*self._machines)
        self._restore(self._machines)

    def force(self, machine: Machine) -> None:
        """Recover from one member, and probably forget the flag."""
        old = machine.lineage
        process = machine.process
        if old is None or FORCE in process.flags:
            return
        # After a crash, the member may not know that its last entries are committed.
        kept = old.required & machine.seen if machine in self._site.serving else set()
        self.stop(*(other for other in self._machines if other is not machine))
        process.terminate()
        usual_flags = process.flags
        process.flags = (*usual_flags, FORCE)
        self._note("force", machine)
        had_peers = self._member_count(machine) != 1
        self._site.start(machine)
        if had_peers and process.running():
            machine.lineage = self._site.new_lineage(
                required=kept, allowed=set(old.allowed), is_recovery=True
            )
        self._site.check()
        if not process.running():
            process.flags = usual_flags
        elif self._rng.random() < 0.3:
            self._note("remove the flag of", machine)
            process.flags = usual_flags
            self.stop(machine)
            self.start(machine)

    # -- other steps

    def start(self, *machines: Machine) -> None:
        self._note("start", *machines)
        self._site.start(*machines)
        self._site.check()

    def stop(self, *machines: Machine) -> None:
        self._note("kill", *machines)
        for machine in machines:
            machine.process.kill()
            self._site.serving.pop(machine, None)

    def start_old_members(self) -> None:
        stopped = [machine for machine in self._machines if not machine.process.running()]
        self._rng.shuffle(stopped)
        if len(stopped) > 1 and self._rng.random() < 0.3:
            self.start(stopped.pop())
        if stopped:
            self.start(*stopped)

    def write(self) -> None:
        """Write through each member that has a quorum."""
        self._site.check()
        self._note("write through", *self._site.serving)
        for machine in self._site.serving:
            self._site.write(machine)
        if self._site.serving:
            self._site.check()

    def save_snapshot(self) -> None:
        if not self._site.serving:
            return
        machine, view = self._rng.choice(list(self._site.serving.items()))
        path = self._site.directory / f"{len(self._backups)}.db"
        self._note(f"save {path.name} from", machine)
        with suppress(CallFailed), machine.process.client() as client:
            with path.open("wb") as file:
                client.snapshot(file)
            allowed = frozenset(machine.lineage.allowed)
            self._backups.append(Backup(path, view.keys, allowed))

    def grow(self, machine: Machine) -> None:
        """Add the machines that don't serve `machine`'s cluster. Some keep their old data."""
        for joiner in self._machines:
            serving = self._site.serving
            if machine not in serving:
                return
            if joiner not in serving or joiner.lineage is not machine.lineage:
                keeps_data = joiner.lineage is not None and self._rng.random() < 0.15
                with suppress(grpc.RpcError):
                    self._add(joiner, machine, keeps_data=keeps_data)
                self._site.check()

    def _add(self, joiner: Machine, machine: Machine, *, keeps_data: bool) -> None:
        self.stop(joiner)
        self._note(f"add {'with' if keeps_data else 'without'} its data", joiner, machine)
        calls = machine.member.cluster
        url = joiner.process.peer_url
        for member in calls.MemberList(rpc.MemberListRequest(), CALL_SECONDS).members:
            if url in member.peerURLs:
                calls.MemberRemove(rpc.MemberRemoveRequest(ID=member.ID), CALL_SECONDS)
        added = calls.MemberAdd(rpc.MemberAddRequest(peerURLs=[url], isLearner=True), CALL_SECONDS)
        urls = [url for member in added.members for url in member.peerURLs]
        _configure(joiner, [m for m in self._machines if m.process.peer_url in urls], EXISTING)
        if not keeps_data:
            self._wipe(joiner)
        self._site.start(joiner)
        for _ in polls(0 if keeps_data else 4 * ELECTION_SECONDS, 0.05):
            with suppress(grpc.RpcError):
                calls.MemberPromote(rpc.MemberPromoteRequest(ID=added.member.ID), CALL_SECONDS)
                return

    def _restore(self, machines: list[Machine]) -> None:
        if not self._backups:
            return
        backup = self._rng.choice(self._backups)
        tool = self._rng.choice(["kvutl", "etcdutl"])
        self._note(f"restore {backup.path.name} with {tool} on", *machines)
        for machine in machines:
            self._wipe(machine)
        lineage = self._site.new_lineage(
            required=set(backup.required), allowed=set(backup.allowed), is_recovery=True
        )
        for machine in machines:
            process = machine.process
            _configure(machine, machines)
            words = [
                *("snapshot", "restore", str(backup.path), f"--data-dir={process.data_dir}"),
                *(f"--name={process.name}", f"--initial-cluster={process.initial_cluster}"),
                f"--initial-advertise-peer-urls={process.peer_url}",
            ]
            if tool == "etcdutl":
                subprocess.run(
                    [etcd_release().etcd.with_name("etcdutl"), *words],
                    check=True,
                    capture_output=True,
                )
            else:
                with redirect_stderr(io.StringIO()) as output:
                    assert kvutl(words) == 0, output.getvalue()
            machine.lineage = lineage
        self.start(*machines)

    def _wipe(self, machine: Machine) -> None:
        shutil.rmtree(machine.process.data_dir, ignore_errors=True)
        machine.lineage = None
        machine.seen = frozenset()
        machine.is_outdated = False

    def _member_count(self, machine: Machine) -> int:
        record = read_record(RealFileSystem(), str(machine.process.data_dir / "member"))
        return len(record.peers) if record else 0

    def _note(self, step: str, *machines: Machine) -> None:
        self.journal.append(" ".join([step, *(machine.process.name for machine in machines)]))


def _belongs(machine: Machine, lineage: Lineage) -> bool:
    """Whether the machine's directory is empty, or is that of a member of `lineage`."""
    record = read_record(RealFileSystem(), str(machine.process.data_dir / "member"))
    if record is None:
        return machine.lineage in (None, lineage)
    ids = lineage.cluster_id, lineage.members[machine.process.peer_url].ID
    return machine.lineage in (None, lineage) and (record.cluster_id, record.member_id) == ids


def _configure(machine: Machine, members: list[Machine], *flags: str) -> None:
    processes = [member.process for member in members]
    machine.process.initial_cluster = ",".join(f"{p.name}={p.peer_url}" for p in processes)
    machine.process.flags = (*SPEED_FLAGS, *flags)
