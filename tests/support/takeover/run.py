"""Runs one takeover: fills an etcd cluster, then replaces its members while clients write.

1. Keydeck replaces all members but one, which keeps the cluster version, and they go back.
2. Keydeck replaces all members, and they go back to a release of the new cluster version.

After every replacement, each member must accept writes and report the members that etcd reported.
After each half, all members must have every acknowledged write, once, and equal hashes.
"""

from __future__ import annotations

import random
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import grpc

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.clusters import (
    CALL_SECONDS_MAX,
    SECONDS_MAX,
    Cluster,
    ClusterMember,
    cluster_of,
    retry_during_elections,
)
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.takeover.clients import Writers, is_transient, log_in
from tests.support.takeover.plan import Plan

MEMBERS = 3
FLAGS = ("--bcrypt-cost=4", "--strict-reconfig-check=false")
POLL_SECONDS = 0.1
MemberList = list[tuple[int, str, list[str], list[str], bool]]


def take_over(plan: Plan, directory: Path) -> int:
    """Run a plan and return the number of acknowledged writes. Raises AssertionError or
    `grpc.RpcError`."""
    flags = FLAGS + ((f"--snapshot-count={plan.snapshot_count}",) if plan.snapshot_count else ())
    founders = [command_of(plan.release)] * (MEMBERS - plan.promoted + plan.has_removed_member)
    with cluster_of(directory, *founders, flags=flags, starts=False) as cluster:
        run = Run(plan, cluster, flags)
        run.make_history()
        return run.replace_members()


def command_of(release: str) -> tuple[str, ...]:
    return (str(etcd_release(release).etcd),)


def member_list(member: ClusterMember) -> MemberList:
    return sorted(
        (listed.ID, listed.name, list(listed.peerURLs), list(listed.clientURLs), listed.isLearner)
        for listed in member.members()
    )


class Run:
    def __init__(self, plan: Plan, cluster: Cluster, flags: Sequence[str]) -> None:
        self._plan = plan
        self._cluster = cluster
        self._flags = flags
        self._etcd = command_of(plan.release)
        self._rng = random.Random(plan.seed)
        self._expected: MemberList = []
        self._step = "the start"

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition. Fails immediately if a member has exited."""

        def holds() -> bool:
            for member in self._cluster.members:
                process = member.process
                assert process.running(), f"{process.name} ended in {self._step}:\n{process.log()}"
            try:
                return bool(condition())
            except ConnectionError:
                return False
            except grpc.RpcError as error:
                # A promoted learner may not have applied its promotion yet.
                if not is_transient(error) and "for learner" not in error.details():
                    raise
                return False

        wait_until(holds, SECONDS_MAX, f"{what}, in {self._step}", POLL_SECONDS)

    def _wait_for_version(self, line: str) -> None:
        def has_version(member: ClusterMember) -> bool:
            return f'"etcdcluster":"{line}.0"' in member.process.http_get("/version")

        self._wait(lambda: all(map(has_version, self._cluster.members)), f"cluster version {line}")

    def _wait_until_it_serves(self, member: ClusterMember) -> None:
        request = rpc.RangeRequest(key=b"k", serializable=True)
        self._wait(lambda: member.kv.Range(request, timeout=1), f"{member.process.name} serves")

    # -- the history

    def make_history(self) -> None:
        plan, cluster = self._plan, self._cluster
        if plan.is_restored:
            self._restore()
        for member in cluster.members:
            log_in(member, "root")
        cluster.start()
        self._wait_for_version(etcd_release(plan.release).line)
        for number in range(plan.promoted):
            cluster[0].promote(self._add_learner(f"learner{number}", self._etcd))
            self._wait_for_equal_member_lists()
        if plan.has_removed_member:
            self._remove(cluster[0])
        for member in self._rng.sample(cluster.members, plan.changed_urls):
            self._change_url(member)
        self._add_users()
        self._expected = self._wait_for_equal_member_lists()
        if plan.has_guest:
            self._step = "the visit of a Keydeck learner"
            self._add_learner("guest", KEYDECK_COMMAND)
            self._remove(cluster[-1])

    def _restore(self) -> None:
        release, backup = etcd_release(self._plan.release), self._cluster.directory / "backup.db"
        with cluster_of(self._cluster.directory / "lost", self._etcd) as lost:
            lost[0].put(b"restored", b"v")
            endpoint = f"--endpoints={lost[0].process.endpoint}"
            _call(release.etcdctl, endpoint, "snapshot", "save", backup)
        tool = release.etcdctl if release.line == "3.4" else release.etcd.with_name("etcdutl")
        for process in (member.process for member in self._cluster.members):
            _call(
                tool, "snapshot", "restore", backup, f"--data-dir={process.data_dir}",
                f"--name={process.name}", f"--initial-cluster={process.initial_cluster}",
                f"--initial-advertise-peer-urls={process.peer_url}",
            )  # fmt: skip

    def _add_learner(self, name: str, command: Sequence[str]) -> int:
        cluster = self._cluster
        voters = list(cluster.members)
        learner = log_in(cluster.joiner(name, command, self._flags), "root")
        added = cluster[0].add(learner.peer_url, is_learner=True)
        for voter in voters:  # the learner asks any of them
            wait_until(lambda of=voter: len(of.members()) > len(voters), SECONDS_MAX, "it is known")
        learner.process.spawn()
        self._wait(
            lambda: all(listed.clientURLs for listed in cluster[0].members()), "it has started"
        )
        return int(added.member.ID)

    def _id_of(self, member: ClusterMember) -> int:
        (found,) = (m for m in self._cluster[0].members() if member.peer_url in m.peerURLs)
        return int(found.ID)

    def _remove(self, member: ClusterMember) -> None:
        number = self._id_of(member)
        self._cluster.members.remove(member)
        try:
            self._cluster[0].remove(number)
        finally:
            member.process.kill()
            member.close()
        self._cluster.leader()
        self._wait_for_equal_member_lists()

    def _change_url(self, member: ClusterMember) -> None:
        number, process = self._id_of(member), member.process
        process.terminate()
        process.peer_port = free_port()
        request = rpc.MemberUpdateRequest(ID=number, peerURLs=[process.peer_url])
        other = self._cluster.leader().cluster
        retry_during_elections(lambda: other.MemberUpdate(request, timeout=CALL_SECONDS_MAX))
        process.spawn()
        self._wait_until_it_serves(member)

    def _add_users(self) -> None:
        auth = self._cluster.leader().auth
        for name in ("root", "writer"):
            permission = auth_pb2.Permission(permType="READWRITE", key=b"w/", range_end=b"w0")
            _once(auth.UserAdd, rpc.AuthUserAddRequest(name=name, password=name))
            _once(auth.RoleAdd, rpc.AuthRoleAddRequest(name=name))
            _once(auth.UserGrantRole, rpc.AuthUserGrantRoleRequest(user=name, role=name))
            grant = rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission)
            _once(auth.RoleGrantPermission, grant)
        if self._plan.has_auth:
            _once(auth.AuthEnable, rpc.AuthEnableRequest())

    def _wait_for_equal_member_lists(self) -> MemberList:
        members = self._cluster.members

        def are_equal() -> bool:
            first, *others = map(member_list, members)
            is_settled = all(urls and not is_learner for *_, urls, is_learner in first)
            return is_settled and len(first) == len(members) and all(o == first for o in others)

        self._wait(are_equal, "all members report the same voters")
        return member_list(members[0])

    # -- the takeover

    def replace_members(self) -> int:
        plan, members = self._plan, self._cluster.members
        with Writers(members) as writers:
            some = self._rng.sample(members, MEMBERS - 1)
            self._replace(some, KEYDECK_COMMAND, writers, plan.kill_chance)
            self._check_new_user(some[0])
            self._replace(some, self._etcd, writers, plan.kill_chance)
            self._check_data(writers)
            self._replace(members, KEYDECK_COMMAND, writers, plan.kill_chance)
            self._wait_for_version("3.7")
            if plan.last_release == "3.6":
                enable = rpc.DowngradeRequest(action="ENABLE", version="3.6")
                _once(members[0].maintenance.Downgrade, enable)
                self._wait_for_version("3.6")
            # The database of a killed member may still have the cluster's previous version.
            kill_chance = plan.kill_chance if plan.release == plan.last_release == "3.7" else 0
            self._replace(members, command_of(plan.last_release), writers, kill_chance)
        self._check_data(writers)
        assert not writers.errors, writers.errors[:5]
        return sum(map(len, writers.acknowledged))

    def _replace(
        self,
        members: Sequence[ClusterMember],
        command: Sequence[str],
        writers: Writers,
        kill_chance: float,
    ) -> None:
        for member in self._rng.sample(members, len(members)):
            process = member.process
            self._step = f"the change of {process.name} to {command[-1]}"
            if self._rng.random() < kill_chance:
                process.kill()
            else:
                process.terminate()
            if process.command == KEYDECK_COMMAND:
                assert kvutl(["migrate", "--to=etcd", f"--data-dir={process.data_dir}"]) == 0
            process.command = command
            process.spawn()
            self._check_members(writers)

    def _check_members(self, writers: Writers) -> None:
        before = list(map(len, writers.acknowledged))

        def all_write() -> bool:
            # The next acknowledgement may be one from before the change.
            return all(len(a) > b + 1 for a, b in zip(writers.acknowledged, before, strict=True))

        self._wait(all_write, "every member accepts writes")
        for member in self._cluster.members:
            found = member_list(member)
            assert found == self._expected, (
                f"after {self._step}, {member.process.name} reports\n{found}\n"
                f"instead of\n{self._expected}"
            )

    def _check_new_user(self, through: ClusterMember) -> None:
        """Check that a user added through Keydeck has the same password on all members."""
        if not self._plan.has_auth:
            return
        _once(through.auth.UserAdd, rpc.AuthUserAddRequest(name="new", password="new"))
        for member in self._cluster.members:
            member.get(b"k")  # waits until the member has applied the change
            plain = ClusterMember(member.process)
            _once(plain.auth.Authenticate, rpc.AuthenticateRequest(name="new", password="new"))
            plain.close()

    def _check_data(self, writers: Writers) -> None:
        wanted = {key for keys in writers.acknowledged for key in list(keys)}
        request = rpc.RangeRequest(key=b"w/", range_end=b"w0")
        revision = self._cluster[0].put(b"checked", b"")
        for member in self._cluster.members:
            name = member.process.name
            found = _once(member.kv.Range, request).kvs
            lost = wanted - {kv.key for kv in found if kv.value == kv.key}
            assert not lost, f"{name} has lost acknowledged writes: {sorted(lost)[:5]}"
            twice = [kv.key for kv in found if kv.version != 1]
            assert not twice, f"{name} has applied writes twice: {twice[:5]}"
            assert member.get(b"restored") == (b"v" if self._plan.is_restored else None)
        assert len(self._cluster.wait_equal(revision)) == 1, f"hashes differ after {self._step}"


def _once(method: Callable[..., Any], request: object) -> Any:
    """Retry a request until it has taken effect, even if an election loses its response."""

    def call() -> Any:
        try:
            return method(request, timeout=CALL_SECONDS_MAX)
        except grpc.RpcError as error:
            if not any(text in error.details() for text in ("already exists", "job in progress")):
                raise

    return retry_during_elections(call)


def _call(*arguments: object) -> None:
    done = subprocess.run(list(map(str, arguments)), capture_output=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stderr.decode()
