"""What the overview and the alerts conclude from earlier polls, and from the console's records."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from time import time
from types import SimpleNamespace

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import ClusterError, OutcomeUnknown, Reader
from console.domain.alerts import PLANNED_CHECKS_MIN
from console.domain.charts.series import TimeSpan
from console.domain.maintenance.plan import Sizes
from console.domain.roles import Role
from console.jobs import worker
from console.jobs.maintenance.free_space import HEALTH_CHECKS_MAX, FreeSpace, Requests, space_steps
from console.models import Account, Cluster, Job, Sample
from console.monitoring.recorder import planned_transfer, record
from console.monitoring.sampler import Poll, sampler
from console.monitoring.thinning import FINE_KEPT_SECONDS, thin
from console.pages.charts.events import outage_events
from console.pages.charts.views import samples
from console.pages.overview.context import member_row
from kvserver.admin.health.facts import Member, Server
from kvserver.admin.health.model import State
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.fake_members import FakeMembers
from tests.console.support.pages import states
from tests.support.members.observations import health_of, responding, silent

pytestmark = pytest.mark.integration


@pytest.fixture
def fake(db, monkeypatch) -> FakeMembers:
    return FakeMembers(monkeypatch)


@pytest.fixture
def operator(fake: FakeMembers) -> Account:
    return make_account("olga", fake.cluster, Role.OPERATOR)


def test_member_that_hangs_raises_an_alert(fake) -> None:
    fake.poll()
    fake.members[2] = silent(3)
    [alert] = fake.alerts()
    assert alert.title == "m3 stopped responding"
    assert "tunnel" not in alert.text


def test_member_at_a_configured_endpoint_that_hangs_from_the_start_raises_an_alert(fake) -> None:
    fake.members[0] = silent(1, endpoints=("http://m1:2379",))
    assert "No response from m1" in [alert.title for alert in fake.alerts()]


@pytest.mark.parametrize(("down", "kinds"), [(set(), []), ({3}, ["member-down"])])
def test_member_behind_a_tunnel_raises_an_alert_only_if_it_is_down(fake, down, kinds) -> None:
    fake.members[1:] = [silent(2), silent(3)]
    fake.down = down
    assert [alert.kind for alert in fake.alerts()] == kinds


def test_alert_about_a_hanging_member_leaves_out_a_member_behind_a_tunnel(fake) -> None:
    fake.members[1] = silent(2)
    fake.poll()
    fake.members[2] = silent(3)
    assert [alert.title for alert in fake.alerts()] == ["m3 stopped responding"]


def test_load_balancer_that_switches_to_another_member_raises_no_alert(fake) -> None:
    fake.members[1:] = [silent(2), silent(3)]
    fake.poll()
    fake.members[:2] = [silent(1), replace(responding(2), reached_at="http://m1:2379")]
    assert fake.alerts() == []


def test_no_failure_is_tolerated_if_only_a_quorum_is_running_behind_a_tunnel(
    fake, operator
) -> None:
    fake.members[1:] = [silent(2), silent(3)]
    assert 'data-fact="survives"' not in fake.overview(operator)
    fake.down = {3}
    page = fake.overview(operator)
    assert 'data-fact="survives">0<' in page
    assert "Writes may stop if another member fails." in page


@pytest.mark.parametrize("role", [Role.VIEWER, Role.OPERATOR])
def test_link_to_free_up_space_is_only_for_those_who_may_open_it(fake, role: Role) -> None:
    sizes = {"db_size_bytes": 90, "db_in_use_bytes": 90, "db_quota_bytes": 100}
    fake.members = [responding(number, **sizes) for number in (1, 2, 3)]
    record(fake.cluster, fake.poll().health, int(time()) - 20)
    fake.sample()
    browser = browser_of(make_account("kim", fake.cluster, role))
    for url in ("/c/far", reverse("over_time", args=["far"]), reverse("clusters")):
        page = browser.get(url).text
        assert "90 % of its quota" in page, url
        assert ("Free up space…" in page) == (role is Role.OPERATOR), url


def test_member_is_not_blamed_for_the_problem_of_a_member_with_the_same_name() -> None:
    health = health_of([responding(1), responding(3), silent(4, name="m3")])
    poll = Poll(health, {}, {})
    assert [len(member_row(row, poll).problems) for row in health.rows] == [0, 0, 1]


def elect(fake: FakeMembers, terms: range, age_seconds: int = 0) -> None:
    for term in terms:
        health = health_of(responding(number, raft_term=term) for number in (1, 2, 3))
        record(fake.cluster, health, int(time()) - age_seconds)


def test_fourth_leader_change_within_15_minutes_is_reported(fake, operator) -> None:
    elect(fake, range(1, 9), age_seconds=16 * 60)
    elect(fake, range(9, 12))  # as many changes as a rolling restart can cause
    assert fake.alerts() == []
    elect(fake, range(12, 13))
    assert [alert.title for alert in fake.alerts()] == ["Frequent leader changes"]
    assert "changed at least 4 times" in fake.overview(operator)


def test_leader_changes_are_counted_when_terms_repeat_after_a_restore(fake) -> None:
    elect(fake, range(1, 9), age_seconds=16 * 60)
    elect(fake, range(1, 5))
    assert fake.poll().health.has_finding("leader-changes")


def test_restarts_of_the_only_voter_are_no_leader_changes(fake) -> None:
    for term in range(1, 9):
        fake.members = [
            responding(1, raft_term=term),
            responding(2, raft_term=term, is_learner=True),
        ]
        fake.sample()
    assert fake.cluster.leader_changes.count() == 8
    assert fake.alerts() == []


def test_elections_during_restarts_of_the_console_are_no_leader_changes(fake) -> None:
    for term in range(1, 9):
        fake.restart_console()
        fake.members = [responding(number, raft_term=term) for number in (1, 2, 3)]
        fake.sample()
    assert fake.alerts() == []


@pytest.mark.parametrize(
    ("targets", "error", "terms", "is_counted"),
    [
        ({4: 2}, None, 1, False),
        ({4: 3, 5: 2}, None, 2, False),
        ({4: 2}, OutcomeUnknown, 1, False),
        ({4: 2}, ClusterError, 1, True),
        ({4: 3}, OutcomeUnknown, 1, True),
        ({4: 2}, None, 2, True),
        ({5: 2}, None, 2, True),
        ({}, None, 1, True),
    ],
    ids=[
        *("one", "two", "unanswered", "refused", "another winner"),
        *("election afterwards", "election before", "none"),
    ],
)
def test_only_requested_transfers_are_no_leader_changes(
    fake, targets, error, terms, is_counted
) -> None:
    """`targets` maps the term of each request to the chosen member. Member 2 becomes the leader."""
    fake.sample()
    for term, number in targets.items():
        with suppress(ClusterError), planned_transfer(fake.cluster, term, responding(number)):
            if error:
                raise error("UNAVAILABLE", "no leader", "m1:2379")
    fake.members = [responding(number, leader_id=2, raft_term=4 + terms) for number in (1, 2, 3)]
    fake.sample()
    assert fake.poll().health.observation.leader_changes == is_counted


def outages(fake: FakeMembers) -> list[str]:
    span = TimeSpan(0, int(time()) + 600, 300)
    return [
        event.name for event in outage_events(Sample.objects.all(), samples(fake.cluster, span))
    ]


@pytest.mark.parametrize("is_learner", [True, False])
def test_new_member_may_take_a_while_to_start_only_if_it_is_a_learner(fake, is_learner) -> None:
    fake.members.append(silent(4, name="", is_learner=is_learner))
    fake.down = {4}
    old = int(time()) - 2 * FINE_KEPT_SECONDS
    for second in (old, int(time()) - 600):
        record(fake.cluster, fake.poll().health, second)
    assert bool(fake.alerts()) is not is_learner
    assert [alert.kind for alert in fake.alerts(PLANNED_CHECKS_MIN)] == ["member-not-started"]
    fake.members[3] = responding(4, is_learner=is_learner)
    fake.sample()
    assert thin(int(time()))
    assert outages(fake) == ([] if is_learner else ["No response from m4"] * 2)


def test_fresh_poll_for_a_job_keeps_the_shared_poll(fake, monkeypatch) -> None:
    earlier_settings = Cluster.objects.get()
    fake.cluster.save()
    shared = fake.poll()
    during = []
    monkeypatch.setattr(
        Reader, "health", lambda _: during.append(sampler.latest(fake.cluster)) or fake.health()
    )
    Requests(earlier_settings).read_health()
    Requests(fake.cluster).read_health()
    assert during == [shared, shared]


class FakeRequests(Requests):
    """Reads the health as a real job does, but calls `during` instead of defragmenting, and
    `paused` instead of waiting."""

    def __init__(self, cluster: Cluster, during=lambda: None, paused=lambda: None) -> None:
        super().__init__(cluster)
        self._during = during
        self._paused = paused

    def defragment(self, member: Member, compacted: int, report: object) -> Sizes:
        self._during()
        return Sizes(1, 1)

    def pause(self, seconds: float) -> None:
        self._paused()


def defragment(fake: FakeMembers, account: Account, member: Member, **behavior) -> Job:
    request = SimpleNamespace(cluster=fake.cluster, user=account, META={"REMOTE_ADDR": "192.0.2.1"})
    job = worker.create(request, Job.Kind.SPACE, space_steps([member]), result={"despite": ["3"]})
    FreeSpace(Job.objects.get(pk=job.pk), FakeRequests(fake.cluster, **behavior)).run()
    job.refresh_from_db()
    return job


def interrupt_defragmentation(fake: FakeMembers, account: Account) -> Job:
    """Begin to defragment the last member, and restart the console while that member is busy."""
    member = fake.members[-1]

    def restart() -> None:
        fake.members[-1] = silent(member.id, failure="timed out")
        worker.mark_interrupted()
        sampler._poll_states.clear()

    job = defragment(fake, account, member, during=restart)
    assert job.state == Job.State.INTERRUPTED
    return job


def test_overview_and_alert_link_to_the_job_that_defragments_a_member(fake, operator) -> None:
    seen = []

    def look() -> None:
        fake.members[2] = silent(3, failure="timed out")
        viewer = make_account("vera", fake.cluster, Role.VIEWER)
        seen.extend([fake.overview(operator), fake.overview(viewer)])
        assert not fake.alerts()
        seen.append(fake.alerts(PLANNED_CHECKS_MIN))

    job_url = reverse(
        "job", args=["far", defragment(fake, operator, responding(3), during=look).pk]
    )
    page, page_of_viewer, [alert] = seen
    assert "m3 is being defragmented" in page and "frozen" not in page
    assert job_url in page and job_url not in page_of_viewer
    assert (alert.title, alert.path) == ("m3 is being defragmented", job_url)


def test_defragmentation_is_no_outage_but_a_later_silence_is(fake, operator) -> None:
    second = int(time())
    record(fake.cluster, fake.poll().health, second - 900)

    def sample() -> None:
        fake.members[2] = silent(3, failure="timed out")
        record(fake.cluster, fake.poll().health, second - 600)

    defragment(fake, operator, responding(3), during=sample)
    assert outages(fake) == []
    fake.sample()
    assert outages(fake) == ["No response from m3"]


def test_keydeck_member_that_hangs_during_its_defragmentation_is_reported(fake, operator) -> None:
    fake.members[2] = responding(3, server=Server.KEYDECK)
    seen = []

    def look() -> None:
        seen.append(fake.overview(operator))
        fake.members[2] = silent(3, failure="timed out")
        seen.append(fake.overview(operator))

    defragment(fake, operator, fake.members[2], during=look)
    assert "Being defragmented" in seen[0] and "View job" in seen[0]
    assert "m3 stopped responding" in seen[1]


def test_new_job_waits_for_the_member_of_an_interrupted_job(fake, operator, monkeypatch) -> None:
    interrupt_defragmentation(fake, operator)
    monkeypatch.setattr(Reader, "quota_bytes", lambda reader, member: 0)
    monkeypatch.setattr(Reader, "retained", lambda reader, keys: (50, 0))
    monkeypatch.setattr(Reader, "replay_delays_writes", lambda reader: True)
    page = browser_of(operator).get(reverse("free_space", args=["far"]), {"defragment": "on"})
    assert "waits" in states(page) and "despite" not in states(page)
    assert "--command-timeout=1h defrag" not in page.text
    pauses = []

    def paused() -> None:
        pauses.append(Job.objects.first().steps[0]["detail"])
        if len(pauses) > HEALTH_CHECKS_MAX:
            fake.members[2] = responding(3)

    assert defragment(fake, operator, responding(2), paused=paused).state == Job.State.DONE
    assert set(pauses) == {"because m3 is still being defragmented"}


def test_member_that_crashes_during_its_defragmentation_blocks_no_job(fake, operator) -> None:
    interrupt_defragmentation(fake, operator)
    fake.down = {3}
    assert [alert.title for alert in fake.alerts()] == ["m3 is down"]
    assert defragment(fake, operator, responding(2)).state == Job.State.DONE


def test_member_that_hangs_after_its_defragmentation_is_reported(fake, operator) -> None:
    interrupt_defragmentation(fake, operator)
    fake.members[2] = responding(3)
    fake.sample()
    fake.restart_console()
    fake.members[2] = silent(3, failure="timed out")
    assert [alert.title for alert in fake.alerts()] == ["m3 stopped responding"]


def test_defragmentation_is_no_explanation_after_an_hour(fake, operator) -> None:
    interrupt_defragmentation(fake, operator)
    Job.objects.update(heartbeat_at=now() - timedelta(minutes=61))
    assert fake.poll().health.rows[2].state is State.UNREACHABLE


@pytest.mark.parametrize(
    ("failure", "kind"), [("timed out", "member-defragmenting"), ("refused", "no-response")]
)
def test_only_member_is_recognized_by_its_endpoint_after_a_restart(
    fake, operator, failure, kind
) -> None:
    fake.members = [responding(1)]
    interrupt_defragmentation(fake, operator)
    fake.members = [Member(0, "", False, ("http://m1:2379",), failure=failure)]
    assert [alert.kind for alert in fake.alerts()] == [kind]


@pytest.mark.parametrize("is_behind_tunnel", [True, False])
def test_silent_members_are_reported_during_a_defragmentation_unless_behind_a_tunnel(
    fake, operator, is_behind_tunnel
) -> None:
    interrupt_defragmentation(fake, operator)
    fake.cluster.endpoints = "http://tunnel:2379" if is_behind_tunnel else "http://m1:2379"
    fake.cluster.save()
    fake.members = [
        silent(number, failure="timed out", endpoints=(f"http://m{number}:2379",))
        for number in (1, 2, 3)
    ]
    kinds = {alert.kind for alert in fake.alerts()}
    assert "member-defragmenting" in kinds
    assert (kinds == {"member-defragmenting"}) is is_behind_tunnel


def test_overview_shortens_a_long_host_name_in_the_middle(fake, operator) -> None:
    name = "ip-10-120-33-217.eu-central-1.compute.internal-<b>"
    fake.members[0] = replace(responding(1), name=name)
    assert fake.overview(operator).count(">ip-10-120-33-217…rnal-&lt;b&gt;</span>") == 2
