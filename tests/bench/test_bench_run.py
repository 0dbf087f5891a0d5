"""One short run of `make bench`, with etcd's `benchmark` program and real clusters."""

from __future__ import annotations

import pytest

from bench import backup_log, console_access, console_pages, tools
from bench.__main__ import main
from bench.throughput import LOADS


@pytest.mark.system("bench")
def test_benchmark_prints_a_row_for_every_load(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--only=user", "--rounds=1", "--scale=0.001"])
    table = capsys.readouterr().out
    assert [load.name for load in LOADS if f"| {load.name} |" not in table] == []


@pytest.mark.system("bench")
def test_operations_benchmark_restores_saves_restarts_and_joins(capsys):
    main(["--only=operations", "--rounds=1", "--scale=0.01"])
    assert capsys.readouterr().out.count(" s | ") == 10


@pytest.mark.system("bench")
def test_size_benchmark_runs_every_operation(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--only=small", "--only=cold", "--rounds=1", "--scale=0.0001"])
    assert capsys.readouterr().out.count("| add a member |") == 2


@pytest.mark.system("bench")
def test_apiserver_benchmark_runs_both_sizes(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--only=apiserver", "--rounds=1", "--scale=0.01"])
    assert capsys.readouterr().out.count(" kB |") == 2


@pytest.mark.system("bench")
def test_calls_benchmark_reaches_its_last_call(capsys):
    main(["--only=calls", "--rounds=1", "--scale=0.01"])
    assert "| move the leader |" in capsys.readouterr().out


@pytest.mark.system("bench")
def test_commands_benchmark_reaches_its_last_command(capsys):
    main(["--only=commands", "--rounds=1", "--scale=0.01"])
    assert "| kvutl snapshot restore " in capsys.readouterr().out


@pytest.mark.system("bench")
def test_bystander_benchmark_times_puts_and_events(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--only=bystander", "--rounds=1", "--scale=0.01"])
    assert capsys.readouterr().out.count("| slowest ") == 2


@pytest.mark.system("bench")
def test_unequal_disks_benchmark_times_each_member_and_both_kills(
    capsys: pytest.CaptureFixture[str],
) -> None:
    main(["--only=unequal", "--rounds=1", "--scale=0.1"])
    table = capsys.readouterr().out
    assert table.count("| put at ") == table.count("| get at ") == 3
    assert table.count("| pause after ") == 2


@pytest.mark.system("bench")
def test_console_benchmark_follows_links_to_pages_and_tabs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    console_pages.main(
        [
            "--only=etcd",
            "--keys=10",
            "--revisions=100",
            "--transactions=2",
            "--values=1",
            "--hours=0",
            "--nodes=1",
            "--seconds=0",
        ]
    )
    table = capsys.readouterr().out
    assert "/leases |" in table and "show=deleted |" in table
    assert "hours of Patroni |" in table


@pytest.mark.system("bench")
def test_access_benchmark_follows_the_progress_of_a_reading(
    capsys: pytest.CaptureFixture[str],
) -> None:
    console_access.main(["--only=etcd", "--users=210", "--roles=3", "--permissions=2"])
    assert "| /roles | 3 |" in capsys.readouterr().out


@pytest.mark.system("bench")
def test_backup_log_benchmark_finds_the_changes(capsys: pytest.CaptureFixture[str]) -> None:
    backup_log.main(["--hours=3", "--snapshot-hours=1"])
    table = capsys.readouterr().out
    assert "| log | 50 |" in table and "| /history/backup? | 40 |" in table


@pytest.mark.system("bench")
def test_tools_benchmark_prints_every_ratio(capsys: pytest.CaptureFixture[str]) -> None:
    tools.main(["--only=small", "--rounds=1", "--scale=0.02"])
    assert capsys.readouterr().out.count(" s / ") == len(tools.RATIOS)
