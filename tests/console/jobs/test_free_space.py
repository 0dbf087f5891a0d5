"""The job that frees up space, and its failures, with a fake cluster."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import ClusterError, Denied, OutcomeUnknown
from console.domain.maintenance.plan import Sizes
from console.domain.roles import Role
from console.jobs import runner as work
from console.jobs import worker as jobs
from console.jobs.maintenance.free_space import FULL_LEARNER, FreeSpace, space_steps
from console.models import Account, AuditRow, Cluster, ClusterGrant, Job
from console.monitoring.sampler import Poll
from console.pages.maintenance.job_context import job_context
from console.pages.maintenance.space_plan import Usage
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Member, MemberStatus, Observation, Server
from kvserver.admin.health.hashes import MemberHash, verdict
from kvserver.admin.health.model import Health
from kvserver.admin.leadership import successor
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import numbers, states, toast
from tests.support.members.observations import health_of, responding, silent

MIB = 1024 * 1024


def status(leader: int, *, is_learner: bool = False) -> MemberStatus:
    return MemberStatus("3.6.0", 10 * MIB, 2 * MIB, 0, leader, 2, 50, 50, 9, is_learner, ())


@dataclass
class FakeCluster:
    """A fake cluster with leader 1 and followers 3 and 2. Tests can set their behaviour."""

    leader: int = 1
    touched: list[int] = field(default_factory=list)
    down: set[int] = field(default_factory=set)
    at: dict = field(default_factory=dict)
    full_learner: int = 0
    full_and_cut_off: int = 0
    pauses: int = 0
    moves: list[tuple[int, int]] = field(default_factory=list)
    meanwhile: object = None
    server: Server = Server.ETCD

    def read_health(self) -> Health:
        if self.meanwhile:
            self.meanwhile()
            self.meanwhile = None
        return health_of([self._member(i) for i in (1, 3, 2)])

    def _member(self, i: int) -> Member:
        is_learner = i == self.full_learner
        member_status = replace(status(self.leader, is_learner=is_learner), server=self.server)
        if is_learner:
            member_status = replace(member_status, db_quota_bytes=10 * MIB)
        if i == self.full_and_cut_off:
            alarms = (f"memberID:{i} alarm:NOSPACE",)
            member_status = replace(status(0), db_quota_bytes=MIB, errors=alarms)
        address = f"http://m{i}:2379"
        member = Member(i, f"m{i}", is_learner, (address,), member_status, reached_at=address)
        return replace(member, status=None, failure="gone") if i in self.down else member

    def defragment(self, member: Member, compacted: int, report: object) -> Sizes:
        self.touched.append(member.id)
        what = self.at.get(member.id)
        if isinstance(what, Exception):
            raise what
        # Run at the next health check, by the thread that owns the test's database.
        self.meanwhile = what
        return Sizes(3 * MIB, 2 * MIB)

    def move(self, leader: Member, target: Member) -> None:
        assert leader.id == self.leader
        self.moves.append((leader.id, target.id))
        what = self.at.get("move")
        if isinstance(what, Exception):
            raise what
        self.leader = target.id

    def pause(self, seconds: float) -> None:
        self.pauses += 1
        what = self.at.get("pause")
        if what:
            what()


@pytest.fixture
def cluster(db) -> Cluster:
    return Cluster.objects.create(slug="far", name="far", endpoints="http://m1:2379")


@pytest.fixture
def operator(cluster: Cluster) -> Account:
    return make_account("olga", cluster, Role.OPERATOR)


@pytest.fixture
def fake() -> FakeCluster:
    return FakeCluster()


def start(cluster: Cluster, operator: Account, fake: FakeCluster, **result: object) -> Job:
    request = SimpleNamespace(cluster=cluster, user=operator, META={"REMOTE_ADDR": "192.0.2.1"})
    members = [row.member for row in fake.read_health().rows if row.member.status]
    return jobs.create(request, Job.Kind.SPACE, space_steps(members), result=result)


def run(job: Job, fake: FakeCluster) -> dict[str, str]:
    FreeSpace(Job.objects.get(pk=job.pk), fake).run()
    job.refresh_from_db()
    return {step["member"]: step["state"] for step in job.steps}


def test_followers_are_defragmented_before_the_leader(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    assert set(run(job, fake).values()) == {"done"}
    assert fake.touched == [3, 2, 1]
    assert job.state == "done"
    assert job_context(job)["freed_bytes"] == 3 * 7 * MIB
    done = AuditRow.objects.filter(outcome="done", account_name="olga")
    assert done.filter(action="defragment member").count() == 3
    assert fake.moves == [(1, 3)]
    assert done.get(action="move leader").target == "m1 to m3"
    assert list(cluster.leader_transfers.values_list("term", "member")) == [(2, "3")]


@pytest.mark.integration
def test_full_learner_is_left_out_and_named(cluster, operator, fake, monkeypatch) -> None:
    fake.full_learner = 3
    usage = Usage(Poll(fake.read_health(), {}, {}), dict.fromkeys((1, 2, 3), 0))
    monkeypatch.setattr(Usage, "read", lambda request: usage)
    monkeypatch.setattr(work, "launch", lambda job: run(job, fake))
    browser, url = browser_of(operator), reverse("free_space", args=["far"])
    assert browser.get(url, {"member": "3"}).status_code == 409
    assert "learner" in states(browser.get(url, {"defragment": "on"}))
    browser.post(url, {"defragment": "on", "members": "1 2 3", "disarms": "True"})
    assert (fake.touched, fake.moves) == ([2, 1], [(1, 2)])
    assert Job.objects.get().detail == f"m3 is still 100 % full. {FULL_LEARNER}"


@pytest.mark.integration
def test_full_member_that_is_cut_off_is_left_out(cluster, operator, fake, monkeypatch) -> None:
    fake.full_and_cut_off = 3
    fake.disarm = lambda alarm: setattr(fake, "full_and_cut_off", 0)
    fake.test_write = lambda: None
    usage = Usage(Poll(fake.read_health(), {}, {}), {1: 20 * MIB, 2: 20 * MIB, 3: MIB})
    monkeypatch.setattr(Usage, "read", lambda request: usage)
    monkeypatch.setattr(work, "launch", lambda job: run(job, fake))
    browser, url = browser_of(operator), reverse("free_space", args=["far"])
    page = browser.get(url, {"defragment": "on"})
    assert {"left-out", "despite", "stops-writes", "disarms"} <= set(states(page))
    assert [member.id for member in page.context["plan"].members] == [2, 1]
    browser.post(url, {"defragment": "on", "members": "1 2", "despite": "3", "disarms": "True"})
    assert (Job.objects.get().state, fake.moves) == ("done", [(1, 2)])


def test_space_that_a_member_frees_itself_during_the_job_is_counted(
    cluster, operator, fake
) -> None:
    job = start(cluster, operator, fake)
    job.steps[0]["before"] = [20 * MIB, 20 * MIB]  # it has 10 MiB when its turn comes
    job.save()
    run(job, fake)
    assert job_context(job)["freed_bytes"] == (17 + 7 + 7) * MIB


def test_current_leader_is_defragmented_last(cluster, operator, fake) -> None:
    fake.at[3] = lambda: setattr(fake, "leader", 2)
    run(start(cluster, operator, fake), fake)
    assert fake.touched == [3, 1, 2]


def test_leader_that_regains_the_leadership_is_not_defragmented(cluster, operator, fake) -> None:
    fake.move = lambda leader, target: fake.moves.append((leader.id, target.id))
    job = start(cluster, operator, fake)
    assert run(job, fake) == {"m1": "not run", "m2": "done", "m3": "done"}
    assert fake.moves == [(1, 3)]
    assert "m1 is the leader again" in job.detail


@pytest.mark.integration
@pytest.mark.parametrize(("program", "moves"), [(Server.ETCD, [(1, 3)]), (Server.KEYDECK, [])])
def test_job_for_only_the_leader_transfers_the_leadership_of_etcd(
    cluster, operator, fake, monkeypatch, program, moves
) -> None:
    fake.server = program
    usage = Usage(Poll(fake.read_health(), {}, {}), dict.fromkeys((1, 2, 3), 0))
    monkeypatch.setattr(Usage, "read", lambda request: usage)
    monkeypatch.setattr(work, "launch", lambda job: run(job, fake))
    browser, url = browser_of(operator), reverse("free_space", args=["far"])
    assert ("transfers-leadership" in states(browser.get(url, {"member": "1"}))) == bool(moves)
    assert "transfers-leadership" not in states(browser.get(url, {"member": "2"}))
    browser.post(url, {"member": "1", "members": "1"})
    assert (fake.moves, fake.touched) == (moves, [1])


def test_member_behind_a_tunnel_can_take_over_the_leadership() -> None:
    members = (responding(1), silent(2), silent(3))
    health = diagnose(Observation(members, True, peers={1: True, 2: False, 3: True}))
    assert successor(health, members[0]) == members[2]


def test_leader_is_not_defragmented_if_the_leadership_transfer_fails(
    cluster, operator, fake
) -> None:
    fake.at["move"] = ClusterError("FAILED_PRECONDITION", "bad leader transferee", "e")
    job = start(cluster, operator, fake)
    assert run(job, fake) == {"m1": "failed", "m2": "done", "m3": "done"}
    assert job.state == "stopped" and re.findall(r"m\d", job.detail) == ["m1"]
    assert fake.touched == [3, 2]
    assert AuditRow.objects.get(action="move leader").outcome == "refused"


def test_sole_member_needs_no_leadership_transfer(cluster, operator, fake) -> None:
    fake.down = {2, 3}
    sole_member = fake.read_health().rows[0].member
    alone = health_of([sole_member])
    assert successor(alone, sole_member) is None
    assert successor(fake.read_health(), sole_member) is None


@pytest.mark.integration
def test_aborted_defragmentation_skips_the_remaining_members(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    browser = browser_of(operator)
    fake.at[3] = lambda: Job.objects.filter(pk=job.pk).update(abort_asked=True)
    assert run(job, fake) == {"m1": "not run", "m2": "not run", "m3": "done"}
    assert job.state == "aborted"
    answer = browser.post(reverse("abort_job", args=["far", job.pk]), follow=True)
    assert job.pk in numbers(toast(answer, "info"))


def test_user_can_abort_a_job_from_its_page(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    browser_of(operator).post(reverse("abort_job", args=["far", job.pk]))
    assert set(run(job, fake).values()) == {"not run"}
    assert job.state == "aborted"
    assert AuditRow.objects.get().action == "abort job"


@pytest.mark.integration
def test_defragmentation_continues_only_when_all_members_respond(cluster, operator, fake) -> None:
    fake.at[3] = lambda: fake.down.add(2)
    fake.at["pause"] = lambda: fake.down.clear() if fake.pauses == 5 else None
    assert set(run(start(cluster, operator, fake), fake).values()) == {"done"}
    assert fake.pauses == 5


@pytest.mark.integration
def test_unhealthy_cluster_ends_the_defragmentation_job(cluster, operator, fake) -> None:
    fake.at[3] = lambda: fake.down.add(2)
    job = start(cluster, operator, fake)
    assert run(job, fake) == {"m1": "not run", "m2": "not run", "m3": "done"}
    assert job.state == "stopped"
    assert re.findall(r"m\d", job.detail) == ["m2"]


@pytest.mark.integration
def test_job_goes_on_without_a_member_only_if_the_user_has_accepted_that(
    cluster, operator, fake
) -> None:
    fake.down = {3}
    job = start(cluster, operator, fake, despite=["3"])
    fake.at[2] = lambda: fake.down.add(2)
    assert run(job, fake) == {"m1": "not run", "m2": "done"}
    assert re.findall(r"m\d", job.detail) == ["m2"]


@pytest.mark.parametrize(
    ("error", "state", "outcome"),
    [
        (Denied("PERMISSION_DENIED", "etcdserver: permission denied", "e"), "refused", "refused"),
        (ClusterError("INTERNAL", "disk full", "e"), "failed", "failed"),
        (OutcomeUnknown("DEADLINE_EXCEEDED", "deadline", "e"), "unknown", "sent"),
    ],
)
def test_server_error_ends_the_defragmentation_job(
    cluster, operator, fake, error, state, outcome
) -> None:
    fake.at[2] = error
    job = start(cluster, operator, fake)
    assert run(job, fake) == {"m1": "not run", "m2": state, "m3": "done"}
    assert job.state == "stopped"
    row = AuditRow.objects.get(target="m2")
    assert (row.outcome, row.detail) == (outcome, error.message)
    text = browser_of(operator).get(reverse("job", args=["far", job.pk])).text
    assert error.message in text


@pytest.mark.parametrize("loses", ["role", "account", "write"])
def test_permission_is_checked_before_each_member_is_defragmented(
    cluster, operator, fake, loses
) -> None:
    def lose() -> None:
        if loses == "role":
            ClusterGrant.objects.update(role=Role.EDITOR)
        elif loses == "account":
            Account.objects.update(is_active=False)
        else:
            Cluster.objects.update(is_read_only=True)

    fake.at[3] = lose
    job = start(cluster, operator, fake)
    run(job, fake)
    assert fake.touched == [3]
    assert job.state == "stopped"


def test_only_one_job_runs_at_a_time_on_a_cluster(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    with pytest.raises(jobs.Busy):
        start(cluster, operator, fake)
    run(job, fake)
    start(cluster, operator, fake)


def test_interrupted_job_has_an_unknown_step_and_frees_its_lane(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    job.steps[0]["state"] = "done"
    job.steps[1]["state"] = "running"
    job.save()
    assert jobs.mark_interrupted() == 1
    job.refresh_from_db()
    assert job.state == "interrupted"
    assert [step["state"] for step in job.steps] == ["done", "unknown", "not run"]
    start(cluster, operator, fake)


def test_only_a_job_without_heartbeats_is_marked_as_interrupted(cluster, operator, fake) -> None:
    job = start(cluster, operator, fake)
    assert jobs.mark_interrupted(jobs.SILENT_SECONDS_MAX) == 0
    job.heartbeat_at = now() - timedelta(seconds=jobs.SILENT_SECONDS_MAX + 1)
    job.save()
    assert jobs.mark_interrupted(jobs.SILENT_SECONDS_MAX) == 1
    job.refresh_from_db()
    assert job_context(job)["state"] == "interrupted"


@pytest.mark.integration
def test_job_of_another_cluster_is_not_found(cluster, operator, fake) -> None:
    other = Cluster.objects.create(slug="other", name="other", endpoints="http://m1:2379")
    job = start(cluster, operator, fake)
    ClusterGrant.objects.create(account=operator, cluster=other, role=Role.OPERATOR)
    for name in ("job", "job_live"):
        assert browser_of(operator).get(reverse(name, args=["other", job.pk])).status_code == 404


@pytest.mark.parametrize(
    ("hashes", "level"),
    [
        ([(1, 5), (1, 5)], "ok"),
        ([(1, 5), (2, 5)], "danger"),
        ([(1, 5), (2, 6)], "warn"),
        ([(1, 5), (None, 0)], "danger"),
        ([(1, 5), (1, 5), (None, 0)], "warn"),
        ([(None, 0)], "danger"),
    ],
)
def test_member_hashes_are_compared_only_at_equal_compact_revisions(hashes, level) -> None:
    assert verdict([MemberHash("m", h, c) for h, c in hashes])[0] == level
