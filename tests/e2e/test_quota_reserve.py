"""One team fills the database of real members, and the others continue (spec/kv.md L9)."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvserver.client import CallFailed, Client, Delete, Get, Put
from kvserver.client.txn import unchanged
from kvserver.errors import NoSpace
from tests.support.members.servers import wait_until
from tests.support.members.teams import (
    PASSWORD,
    SECONDS_MAX,
    Teams,
    shared_cluster,
    write_until_refused,
)
from tests.tools.cli.calling import call

QUOTA_BYTES = 32 * 2**20
QUOTA = f"--quota-backend-bytes={QUOTA_BYTES}"
READY = "ready to serve client requests"
STOPPED = 'keydeck_quota_user_stopped{user="batch"} 1'


def refused() -> pytest.RaisesExc[CallFailed]:
    return pytest.raises(CallFailed, match=NoSpace.message)


def check_others_continue(teams: Teams, shop: Client) -> None:
    shop.put("/shop/leader", "a", lease=shop.grant_lease(60).ID)
    assert not teams.root.list_alarms().alarms
    assert not [line for line in teams.log() if line["msg"] == "alarm raised"]


def compact(teams: Teams) -> None:
    teams.root.compact(teams.root.revision(), physical=True)


class TestStoppedUser:
    """The user batch has rewritten one key until it was stopped. It holds the lease 7."""

    @pytest.fixture(scope="class")
    @staticmethod
    def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
        with shared_cluster(tmp_path_factory.mktemp("stopped"), QUOTA) as teams:
            batch = teams.add("batch")
            batch.grant_lease(3600, lease=7)
            assert write_until_refused(batch, "/batch/state", 100_000) > 0.85 * QUOTA_BYTES
            yield teams

    def test_other_team_writes_and_gets_a_lease(self, teams: Teams) -> None:
        check_others_continue(teams, teams.add("shop"))

    def test_every_way_to_add_data_is_refused(self, teams: Teams) -> None:
        batch = teams.client("batch")
        with refused():
            batch.txn([unchanged(b"/batch/a", 0)], [Put("/batch/a", "")])
        with refused():
            batch.grant_lease(60)
        for path, request in {
            "kv/put": {"key": b"/batch/a"},
            "lock/lock": {"name": b"/batch/lock", "lease": 7},
            "election/campaign": {"name": b"/batch/election", "lease": 7},
        }.items():
            assert teams.post(path, "batch", **request)["message"] == NoSpace.message

    def test_reads_deletions_and_renewals_work(self, teams: Teams) -> None:
        batch = teams.client("batch")
        assert batch.txn(then=[Get("/batch/state")]).responses[0].response_range.kvs
        assert batch.renew_lease(7).TTL == 3600
        teams.root.put("/batch/old", "")
        assert batch.delete("/batch/old").deleted == 1
        teams.root.put("/batch/old", "")
        assert batch.txn(then=[Delete("/batch/old")]).responses[0].response_delete_range.deleted

    def test_log_metric_and_kvctl_name_the_user(self, teams: Teams) -> None:
        [member] = teams.members
        assert STOPPED in member.http_get("/metrics")
        wait_until(lambda: "stopped a user's writes" in member.log(), SECONDS_MAX, "the line")
        assert [line["user"] for line in teams.log() if "stopped a" in line["msg"]] == ["batch"]
        flags = [f"--endpoints={member.endpoint}", f"--user=batch:{PASSWORD}"]
        flags += ["--command-timeout=60s", "--dial-timeout=60s"]
        assert "this user is stopped" in call(*flags, "put", "/batch/a", "").err
        assert "The user batch was about to fill" in call(*flags, "doctor").out


def test_concurrent_large_writes_through_three_members_raise_no_alarm(tmp_path: Path) -> None:
    with shared_cluster(tmp_path, f"--quota-backend-bytes={2 * QUOTA_BYTES}", size=3) as teams:
        shop = teams.add("shop")
        teams.add("batch")
        clients = [teams.client("batch", number % 3) for number in range(6)]
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(lambda one: write_until_refused(one, "/batch/a", 500_000), clients))
        check_others_continue(teams, shop)


def test_members_stop_a_user_who_has_written_only_through_another(tmp_path: Path) -> None:
    with shared_cluster(tmp_path, QUOTA, size=3) as teams:
        batch = teams.add("batch")
        write_until_refused(batch, "/batch/a", 500_000)
        other = teams.members[1]
        wait_until(lambda: STOPPED in other.http_get("/metrics"), SECONDS_MAX, "m1 stops batch")


def test_large_values_that_fit_no_free_pages_raise_no_alarm(tmp_path: Path) -> None:
    """A compaction leaves small gaps between long-lived keys, so larger values extend the file."""
    with shared_cluster(tmp_path, QUOTA, "--auto-defrag=false") as teams:
        shop = teams.add("shop")
        for number in range(100):
            teams.root.put("/gap", bytes(200_000))
            teams.root.put(f"/kept/{number}", bytes(5000))
        wait_until(lambda: teams.root.status().dbSize > 20_000_000, SECONDS_MAX, "the flush")
        compact(teams)
        write_until_refused(teams.add("batch"), "/batch/a", 500_000)
        assert teams.root.status().dbSize > QUOTA_BYTES
        check_others_continue(teams, shop)


def test_early_compaction_and_defragmentation_make_room_while_a_user_is_stopped(
    tmp_path: Path,
) -> None:
    with shared_cluster(tmp_path, QUOTA, "--auto-compaction-retention-min=10s") as teams:
        write_until_refused(teams.add("batch"), "/batch/a", 500_000)

        def is_file_below(share: float) -> bool:
            return teams.root.status().dbSize < share * QUOTA_BYTES

        wait_until(lambda: not is_file_below(0.85), SECONDS_MAX, "the flush")
        wait_until(lambda: is_file_below(0.8), SECONDS_MAX, "the file has shrunk")
        assert not [line for line in teams.log() if line["msg"] == "alarm raised"]


def test_failed_writes_do_not_count_and_root_gets_the_whole_quota(tmp_path: Path) -> None:
    with shared_cluster(tmp_path, QUOTA) as teams:
        shop = teams.add("shop")
        for _ in range(20):
            lost = shop.txn([unchanged(b"/shop/a", 1)], [Put("/shop/a", bytes(500_000))])
            assert not lost.succeeded
        for _ in range(62):
            teams.root.put("/large", bytes(500_000))
        check_others_continue(teams, shop)
        write_until_refused(teams.root, "/large", 500_000)
        wait_until(lambda: teams.root.list_alarms().alarms, SECONDS_MAX, "the alarm")


def test_loop_of_lease_grants_is_stopped(tmp_path: Path) -> None:
    quota_bytes = 2**20
    with shared_cluster(tmp_path, f"--quota-backend-bytes={quota_bytes}") as teams:
        shop = teams.add("shop")
        batch = teams.add("batch")
        teams.root.put("/large", bytes(880_000))
        with refused():
            for _ in range(20_000):
                batch.grant_lease(3600)
        assert STOPPED in teams.members[0].http_get("/metrics")
        check_others_continue(teams, shop)


@pytest.mark.parametrize("is_revoked", [True, False], ids=["revoked", "deleted"])
def test_tombstones_of_a_stopped_users_small_keys_raise_no_alarm(
    tmp_path: Path, is_revoked: bool
) -> None:
    quota_bytes = QUOTA_BYTES // 4
    with shared_cluster(tmp_path, f"--quota-backend-bytes={quota_bytes}", size=3) as teams:
        shop = teams.add("shop")
        batch = teams.add("batch")
        batch.grant_lease(3600, lease=7)
        with refused():
            for first in range(0, 200_000, 100):
                keys = (f"/batch/jobs/{number:032}" for number in range(first, first + 100))
                batch.txn(then=[Put(key, "", lease=7) for key in keys])
        if is_revoked:
            batch.revoke_lease(7)
        else:
            batch.delete("/batch/", prefix=True)
        wait_until(lambda: shop.status().dbSize > 1.3 * quota_bytes, SECONDS_MAX, "the flush")
        restarted = teams.members[2]
        restarted.terminate()
        restarted.spawn()
        wait_until(
            lambda: [line["msg"] for line in teams.log(2)].count(READY) == 2, SECONDS_MAX, "m2"
        )
        check_others_continue(teams, teams.client("shop", 2))
        assert write_until_refused(teams.add("other"), "/other/a", 10_000) < 0.1 * quota_bytes
        teams.root.compact(teams.root.revision())
        wait_until(
            lambda: shop.put("/shop/leader", "b") and shop.status().dbSize < 0.5 * quota_bytes,
            SECONDS_MAX,
            "the automatic defragmentation",
        )
        check_others_continue(teams, shop)
