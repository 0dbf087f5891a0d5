"""Tests of failpoints: terms, the environment variable and the HTTP endpoint."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvserver.platform import failpoints
from kvserver.raft.types import ConfState, Snapshot
from kvserver.storage.snap.snapshotter import Snapshotter
from tests.storage.wal.logs_for_tests import create, disk, entries


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    failpoints.disarm_all()
    yield
    failpoints.disarm_all()


def test_inactive_failpoints_do_nothing() -> None:
    assert failpoints.hit("raftBeforeSave") is None


def test_failpoint_set_to_return_yields_the_configured_text() -> None:
    failpoints.arm("beforeCommit", 'return("text")')
    assert failpoints.hit("beforeCommit") == "text"
    assert failpoints.hit("afterCommit") is None
    failpoints.arm("beforeCommit", "off")
    assert failpoints.hit("beforeCommit") is None


def test_failpoint_with_a_count_triggers_only_that_often() -> None:
    failpoints.arm("beforeCommit", '2*return("x")')
    assert [failpoints.hit("beforeCommit") for _ in range(3)] == ["x", "x", None]


@pytest.mark.parametrize(
    ("term", "seconds"),
    [('sleep("1s")', 1.0), ('sleep("1m30s")', None), ("sleep(100)", 0.1), ('sleep("20ms")', 0.02)],
)
def test_sleep_failpoint_sleeps_for_the_given_duration(term: str, seconds: float | None) -> None:
    if seconds is None:
        with pytest.raises(ValueError, match="could not parse"):
            failpoints.arm("beforeCommit", term)
        return
    failpoints.arm("beforeCommit", term)
    slept: list[float] = []
    failpoints._trigger("beforeCommit", sleep=slept.append)
    assert slept == [seconds]


@pytest.mark.integration
def test_panic_failpoint_kills_the_process() -> None:
    script = (
        "from kvserver.platform import failpoints; failpoints.arm('raftAfterSave', 'panic');"
        "failpoints.hit('raftBeforeSave'); print('alive', flush=True);"
        "failpoints.hit('raftAfterSave'); print('never')"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=60, env={**os.environ}
    )
    assert done.returncode == -signal.SIGKILL
    assert done.stdout == b"alive\n"


@pytest.mark.parametrize("term", ["", "explode", 'sleep("soon")', "return(", "x*panic"])
def test_invalid_failpoint_expression_is_rejected(term: str) -> None:
    with pytest.raises(ValueError, match="could not parse"):
        failpoints.arm("beforeCommit", term)


def test_environment_variable_arms_several_failpoints() -> None:
    failpoints.arm_from_variable('beforeCommit=return("a");afterCommit=return("b")')
    assert failpoints.hit("beforeCommit") == "a"
    assert failpoints.hit("afterCommit") == "b"
    with pytest.raises(ValueError, match="unknown failpoint"):
        failpoints.arm_from_variable("nope=panic")


def test_http_endpoint_lists_arms_and_disarms_failpoints() -> None:
    assert failpoints.handle_request("PUT", "/beforeCommit", 'return("x")') == (204, "")
    status, text = failpoints.handle_request("GET", "/", "")
    assert status == 200
    assert 'beforeCommit=return("x")\n' in text
    assert "raftBeforeSave=\n" in text
    assert len(text.splitlines()) == len(failpoints.NAMES)
    failpoints.hit("beforeCommit")
    assert failpoints.handle_request("GET", "/beforeCommit/count", "") == (200, "1")
    assert failpoints.handle_request("GET", "/beforeCommit", "") == (200, 'return("x")\n')
    assert failpoints.handle_request("DELETE", "/beforeCommit", "") == (204, "")
    assert failpoints.handle_request("DELETE", "/beforeCommit", "")[0] == 404
    assert failpoints.handle_request("GET", "/beforeCommit", "")[0] == 404
    assert failpoints.handle_request("GET", "/beforeCommit/count", "")[0] == 404
    assert failpoints.handle_request("PUT", "/beforeCommit", "explode")[0] == 400
    assert failpoints.handle_request("PUT", "/nope", "panic")[0] == 404
    assert failpoints.handle_request("POST", "/beforeCommit", "panic")[0] == 405


def test_wal_failpoints_are_hit_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str] = []
    fs = disk()
    wal = create(fs)
    monkeypatch.setattr(failpoints, "hit", seen.append)
    wal.save(None, entries(1, 1))
    assert seen == ["walBeforeSync", "walAfterSync", "raftAfterSave"]
    seen.clear()
    fs.make_dir("/member/snap")
    Snapshotter(fs, "/member/snap").save(Snapshot(1, 1, ConfState(voters=(1,))))
    assert seen == ["raftBeforeWALSaveSnaphot"]
    assert set(seen) <= set(failpoints.NAMES)
