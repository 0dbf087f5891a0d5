"""One fault after another: the log says what happened, an alert and `kvctl doctor` name the member
and the next step, and both fall silent afterwards. etcd must log the same messages.

With `-s`, the test prints what the person on call would read."""

from __future__ import annotations

import json
import math
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import requests

from kvserver.client import CallFailed
from kvserver.testing.process import polls
from tests.on_call.deployment import DEPLOY, NAMES, QUOTA_BYTES, SECONDS_MAX, Deployment
from tests.support.members.servers import PROGRAMS, wait_until
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.programs.tools import system_program
from tests.support.tiers import require_root

SET_UP = """set -e
kvctl role add root
for user in root console backup; do
  kvctl user add $user:hunter2
  kvctl user grant-role $user root
done
kvctl role add app
kvctl role grant-permission app readwrite /app/ --prefix
kvctl role grant-permission app read /old/ --prefix
kvctl user add app --no-password
kvctl user grant-role app app
kvctl auth enable
"""


def first_match(read: Callable[[], list], matches: Callable[[Any], object]) -> Any:
    for _ in polls(SECONDS_MAX, 0.5):
        items = read()
        for item in filter(matches, items):
            return item
    pytest.fail(f"nothing matches in {items[-20:]}")


class Drill:
    """The expectations about a deployment. Log lines count from the start of the current step."""

    def __init__(self, site: Deployment, *, is_keydeck: bool) -> None:
        self.site = site
        self.is_keydeck = is_keydeck
        self._log_starts = dict.fromkeys(NAMES, 0)

    def roles(self) -> list[str]:
        """Return the members' names, beginning with the leader."""
        leader = first_match(self.site.doctor, lambda finding: finding["id"] == "leader")
        return sorted(NAMES, key=lambda name: name not in leader["finding"])

    def retry(self, line: str) -> None:
        wait_until(lambda: not self.site.shell(line, check=False).returncode, SECONDS_MAX, line, 1)

    def expect_log(self, member: str, pattern: str, naming: str = "") -> None:
        if naming and self.is_keydeck:
            pattern += f'.*-name":"{naming}"'

        def lines() -> list[str]:
            return self.site.log(member)[self._log_starts[member] :].splitlines()

        print("log:", first_match(lines, re.compile(pattern).search))

    def expect_alert(self, name: str, severity: str, naming: str) -> None:
        alert = first_match(
            self.site.alerts,
            lambda one: (
                one["labels"]["alertname"] == name and naming in one["annotations"]["summary"]
            ),
        )
        assert alert["labels"]["severity"] == severity and alert["annotations"]["description"]
        print("alert:", severity, alert["annotations"])

    def expect_finding(self, finding_id: str, naming: str) -> dict[str, str]:
        finding = first_match(
            self.site.doctor, lambda one: one["id"] == finding_id and naming in one["finding"]
        )
        assert finding["fix"] and not finding["ok"]
        print("doctor:", finding)
        return finding

    def expect_silence(self) -> None:
        for _ in polls(SECONDS_MAX, 1):
            problems = [one for one in self.site.doctor() if not one["ok"]] + self.site.alerts()
            if not problems:
                break
        assert not problems
        self._log_starts = {name: len(self.site.log(name)) for name in NAMES}


def leader_dies(drill: Drill) -> None:
    leader, survivor, _ = drill.roles()
    drill.site.kill(leader)
    drill.expect_log(survivor, "(lost|changed) leader", leader)
    drill.expect_log(survivor, "(elected|changed) leader")
    drill.expect_alert("EtcdMemberDown", "warning", leader)
    drill.expect_finding("member-down", leader)
    drill.site.start_member(leader)


def disk_turns_slow(drill: Drill) -> None:
    slow = drill.roles()[-1]
    calls = "fdatasync,pwritev2"
    delay = [f"--trace={calls}", f"--inject={calls}:delay_enter=1050ms"]
    attach = ["--follow-forks", f"--attach={drill.site.processes[slow].pid}"]
    drill.site.spawn("strace", [system_program("strace"), *attach, *delay], {})
    drill.expect_log(slow, "slow fdatasync")
    drill.expect_alert("EtcdSlowDisk", "warning", slow)
    drill.expect_finding("slow-fsync", slow)
    drill.site.kill("strace")


def quorum_is_lost(drill: Drill) -> None:
    leader, *followers = drill.roles()
    drill.site.kill(*followers)
    drill.expect_log(leader, "lost leader", leader)
    drill.expect_alert("EtcdNoLeader", "critical", leader)
    for name in followers:
        drill.expect_log(leader, "peer became inactive", name)
        drill.expect_alert("EtcdQuorumLost", "critical", name)
        drill.expect_finding("quorum-lost", name)
    for name in followers:
        drill.site.start_member(name)


def database_fills(drill: Drill) -> None:
    leader = drill.roles()[0]
    # This user has the role root, so the quota's reserve doesn't stop it before the alarm.
    with drill.site.client("backup") as client, pytest.raises(CallFailed, match="space exceeded"):
        for _ in range(1000):
            client.put("/app/large", bytes(QUOTA_BYTES // 100))
    if drill.is_keydeck:  # etcd 3.7 doesn't log alarms
        drill.expect_log(leader, "alarm raised.*NOSPACE", "m.")
    drill.expect_alert("EtcdDatabaseFull", "critical", leader)
    finding = drill.expect_finding("database-full", "NOSPACE on m")
    drill.site.shell(finding["command"])
    for compaction in re.findall("`(.+?)`", finding["fix"]):
        drill.site.shell(compaction)
        drill.site.shell(finding["command"])
    if drill.is_keydeck:
        drill.expect_log(leader, "alarm disarmed")


def member_is_replaced(drill: Drill) -> None:
    site = drill.site
    leader, _, lost = drill.roles()
    site.kill(lost)
    shutil.rmtree(site.directory / "data" / lost)
    drill.expect_alert("EtcdMemberDown", "warning", lost)
    assert "command" not in drill.expect_finding("member-down", lost)
    drill.retry(f"kvctl member remove {lost}")
    drill.expect_log(leader, "removed member", lost)
    drill.retry(f"kvctl member add {lost} --learner --peer-urls https://10.0.0.{lost[1]}:2380")
    drill.expect_log(leader, "added member")
    site.start_member(lost, "existing")
    # etcd's followers can't forward a promotion that only a certificate authorizes.
    at_leader = f"export ETCDCTL_ENDPOINTS=https://10.0.0.{leader[1]}:2379"
    drill.retry(f"{at_leader}; kvctl member promote {lost}")
    drill.expect_log(leader, "promote member", lost)


def permission_is_revoked(drill: Drill) -> None:
    leader = drill.roles()[0]
    drill.site.shell("kvctl role revoke-permission app /old/ --prefix")
    drill.expect_log(leader, 'revoked a permission on range","role-name":"app","key":"/old/"')


def backup_stops(drill: Drill) -> None:
    drill.site.processes["backup"].terminate()
    drill.site.processes.pop("backup").wait()
    assert "stopping the backup" in drill.site.log("backup")
    drill.expect_alert("KeydeckBackupDown", "critical", drill.site.local("10.0.0.1:2382"))
    drill.expect_finding("backup-overdue", drill.site.local("/var/lib/keydeck/backup"))
    drill.site.start_unit("backup")


STEPS = (
    leader_dies,
    disk_turns_slow,
    quorum_is_lost,
    database_fills,
    member_is_replaced,
    permission_is_revoked,
    backup_stops,
)
PEAKS = {
    "Members with a leader": (3, 3),
    "Leader changes in an hour": (1, 50),
    "Database size and quota": (QUOTA_BYTES / 2, 4 * QUOTA_BYTES),
    "Requests": (0.1, 1000),
    "Failed requests": (0.001, 100),
    "Disk write, 99th percentile": (0.001, 10),
    "Round trip between members, 99th percentile": (0.0001, 10),
    "Keys": (2, 2),
    "Watchers": (1, 10),
    "Processor time": (0.001, 2),
    "Memory": (10e6, 1e9),
}
"""The range in which the highest value of each of a panel's queries must be."""


def check_dashboard(site: Deployment, start: float) -> None:
    for panel in json.loads((DEPLOY / "chart/files/dashboard.json").read_text())["panels"]:
        low, high = PEAKS[panel["title"]]
        for target in panel["targets"]:
            query = re.sub(r"\$(namespace|cluster)", ".*", target["expr"].replace("$job", "etcd"))
            found = site.prometheus(
                "query_range", query=query, start=start, end=time.time(), step=1
            )
            values = [float(value) for series in found["result"] for _, value in series["values"]]
            assert low <= max(filter(math.isfinite, values), default=0) <= high, query
            for label in re.findall(r"{{(\w+)}}", target["legendFormat"]):
                assert all(label in series["metric"] for series in found["result"]), query


@contextmanager
def heartbeats(site: Deployment) -> Iterator[None]:
    """Write a key five times a second, as an application would."""
    stopped = threading.Event()

    def write() -> None:
        with site.client("app") as client:
            while not stopped.wait(0.2):
                with suppress(CallFailed):
                    client.put("/app/heartbeat", "alive")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@pytest.mark.parametrize("server", ["keydeck", "etcd"])
def test_each_fault_is_logged_and_reported_until_it_ends(server: str, tmp_path: Path) -> None:
    require_root("attaching strace")
    is_keydeck = server == "keydeck"
    site = Deployment(tmp_path, PROGRAMS / "kvserver" if is_keydeck else etcd_release().etcd)
    drill = Drill(site, is_keydeck=is_keydeck)
    start = time.time()
    try:
        site.start_prometheus()
        for name in NAMES:
            site.start_member(name)
        drill.retry("kvctl endpoint health")
        site.shell(SET_UP)
        site.shell("kvctl backup init /var/lib/keydeck/backup")
        site.start_unit("backup")
        site.start_unit("console", f"--console-port={site.console_port}")
        with heartbeats(site):
            drill.expect_silence()
            for step in STEPS:
                print(f"\n{step.__name__}")
                step(drill)
                drill.expect_silence()
        check_dashboard(site, start)
        assert requests.get(f"http://127.0.0.1:{site.console_port}/healthz", timeout=SECONDS_MAX).ok
        for name in (*NAMES, "backup", "console"):
            assert not re.search("hunter2|PRIVATE KEY|Traceback", site.log(name)), name
    finally:
        site.kill(*site.processes)
