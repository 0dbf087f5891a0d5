"""etcd's robustness suite accepts Keydeck and rejects a planted bug, and its failures get the right
verdicts (`make robustness`)."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.robustness.verdict import Verdict, judge

HISTORIES_MAX = 10

CHECKED = "Linearization success\nWatch validation success\nSerializable validation success\n"
SLOW = "    traffic.go:183: Requiring minimal 100.0 qps before failpoint injection, got 61.2 qps\n"
STUCK_PROXY = (
    "goroutine 9 gp=0x1 m=nil [select]:\nruntime.gopark(0x1)\n\tproc.go:462 +0xce\n"
    "go.etcd.io/etcd/pkg/v3/proxy.(*server).listenAndServe(0x1)\n\tproxy/server.go:379 +0x836\n"
)
NO_EXIT = (
    "failed triggering failpoint, err: member didn't exit as expected: context deadline exceeded"
)


def error(text: str) -> str:
    return f"    main_test.go:126: {text}\n"


def lags(*revisions: tuple[int, int]) -> str:
    line = "clusterRevision: %d, blackholedMemberRevision: %d, minEntriesToGuarantee: 200\n"
    failure = error("failed triggering failpoint, err: context deadline exceeded")
    return "".join(line % pair for pair in revisions) + failure


@pytest.mark.parametrize(
    ("output", "status", "cut_off", "verdict"),
    [
        (CHECKED, 0, "", Verdict.VALID),
        ("testing: warning: no tests to run\nPASS\n", 0, "", Verdict.UNEXPLAINED),
        (CHECKED + "Traceback (most recent call last):", 0, "", Verdict.UNEXPLAINED),
        (SLOW + CHECKED, 1, "", Verdict.SLOW),
        (SLOW + "Linearization success\n", 1, "", Verdict.UNEXPLAINED),
        (SLOW + error("context canceled") + CHECKED, 1, "", Verdict.UNEXPLAINED),
        (SLOW + error("linearization: Failure: illegal"), 1, "", Verdict.INVALID),
        (error(NO_EXIT) + error("watch: Failure: broke Unique"), 1, "", Verdict.INVALID),
        (error("hash mismatch, node 1 has") + CHECKED, 1, "", Verdict.INVALID),
        (error(NO_EXIT) + error("context canceled"), 1, "", Verdict.NOT_TRIGGERED),
        (lags((9, 9), (900, 898)), 1, "", Verdict.NOT_TRIGGERED),
        (lags((9, 9), (10, 9)), 1, "", Verdict.UNEXPLAINED),
        (lags((9, 9), (900, 20)), 1, "", Verdict.UNEXPLAINED),
        (SLOW + error("linearization: Timeout"), 1, "", Verdict.CHECK_TIMEOUT),
        (STUCK_PROXY, 2, "member 1", Verdict.PROXY_BLOCKED),
        (STUCK_PROXY, 2, "", Verdict.UNEXPLAINED),
        (STUCK_PROXY.replace(":379", ":323"), 2, "member 1", Verdict.UNEXPLAINED),
    ],
    ids=lambda value: value.name if isinstance(value, Verdict) else "",
)
def test_a_failure_is_only_excused_by_evidence(
    output: str, status: int, cut_off: str, verdict: Verdict
) -> None:
    assert judge("scenario", output, status, cut_off).verdict is verdict


def robustness(results: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.support.robustness", f"--results={results}", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.system("chaos")
def test_the_suite_accepts_one_history_of_each_scenario(tmp_path: Path) -> None:
    run = robustness(tmp_path, "--runs=4")
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.system("chaos")
def test_the_suite_rejects_stale_reads(tmp_path: Path) -> None:
    for count in range(1, HISTORIES_MAX + 1):  # the suite can't judge every history
        run = robustness(tmp_path, f"--runs={count}", "--resume", "--plant=stale_reads")
        if "INVALID (" in run.stdout:
            break
    assert run.returncode == 1
    assert "INVALID (linearization: Failure" in run.stdout, run.stdout + run.stderr
    assert list(tmp_path.glob("history-*/report/*/*/client-*/operations.json"))
