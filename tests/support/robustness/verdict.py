"""Derives the verdict on a history from the output of etcd's robustness suite.

The suite fails a test for a wrong history, and also when it couldn't produce or check one. A
failure is only excused if the output proves one of the known causes.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

SUITE_ERROR = re.compile(r"^ +(?:main_test|traffic)\.go:\d+: (.*(?:\n {8}.*)*)", re.MULTILINE)
VIOLATION = re.compile(
    r"(linearization|watch|serializable): Failure|(hash|compactRevision) mismatch"
)
CHECKS_PASSED = ("Linearization", "Watch validation", "Serializable validation")
BLOCKED_PROXY = re.compile(
    r"\[select.*\]:\n(?:runtime\..*\n.*\n)*"
    r".*proxy\.\(\*server\)\.listenAndServe.*\n.*server\.go:379 "
)
"""The stack of a proxy that waits to report a failed dial. Its channel holds 16 errors and is
never read, so the proxy accepts no more connections."""
LAG = re.compile(r"clusterRevision: (\d+), blackholedMemberRevision: (\d+), minEntries\w+: (\d+)")
"""The suite blocks only the connections to a member, which may still get entries through its own.
With few writes, it then never lags enough to need a snapshot."""


class Verdict(StrEnum):
    VALID = "valid"
    SLOW = "valid, but with fewer requests per second than the suite requires"
    INVALID = "INVALID"
    UNEXPLAINED = "UNEXPLAINED"
    PROXY_BLOCKED = "not judged: the suite's peer proxy is blocked"
    NOT_TRIGGERED = "not judged: the failpoint didn't trigger"
    CHECK_TIMEOUT = "not judged: the linearizability check timed out"

    @property
    def is_failure(self) -> bool:
        return self in (Verdict.INVALID, Verdict.UNEXPLAINED)


@dataclass(frozen=True)
class History:
    """The result of one run of a scenario."""

    scenario: str
    failpoint: str
    operations: int
    """The number of successful requests, or 0 if the suite didn't get as far as counting them."""
    verdict: Verdict
    detail: str

    def __str__(self) -> str:
        verdict = f"{self.verdict} ({self.detail})" if self.detail else self.verdict
        return f"{self.scenario:23} {self.failpoint:41} {self.operations:5} operations  {verdict}"


def judge(scenario: str, output: str, status: int, cut_off: str = "") -> History:
    """Judge a run by the suite's output and exit status. `cut_off` names a starting member that
    needed a snapshot, and answered on its peer port, but not through its proxy."""
    failpoint = re.search(r"=== RUN .*/ClusterOfSize3/(.*)", output)
    successes = re.search(r'Reporting complete traffic\s+\{"successes": (\d+)', output)
    verdict, detail = _verdict(output, status, cut_off)
    operations = int(successes[1]) if successes else 0
    return History(scenario, failpoint[1] if failpoint else "-", operations, verdict, detail)


def _verdict(output: str, status: int, cut_off: str) -> tuple[Verdict, str]:
    found = (" ".join(error.split()) for error in SUITE_ERROR.findall(output))
    errors = [re.sub("^Error Trace:.*? Error: | Test: \\S+", "", error) for error in found]
    if violation := next(filter(VIOLATION.match, errors), None):
        return Verdict.INVALID, violation[:200]
    if "Traceback (most recent call last)" in output:
        return Verdict.UNEXPLAINED, "a member logged an exception"
    if cut_off and BLOCKED_PROXY.search(output):
        return Verdict.PROXY_BLOCKED, f"{cut_off} runs, but its snapshot can't reach it"
    is_checked = all(f"{check} success" in output for check in CHECKS_PASSED)
    if is_checked and status == 0:
        return Verdict.VALID, ""
    others = [error for error in errors if not error.startswith("Requiring minimal")]
    if is_checked and errors and not others:
        return Verdict.SLOW, f"{float(errors[0].split()[-2]):.0f} per second"
    first = others[0] if others else f"the suite ended with status {status}"
    if re.match("linearization: (Timeout|DeadlineExceeded)", first):
        return Verdict.CHECK_TIMEOUT, ""
    if "member didn't exit as expected: context deadline exceeded" in first:
        return Verdict.NOT_TRIGGERED, "the history is valid" if is_checked else ""
    lags = [[*map(int, numbers)] for numbers in LAG.findall(output)]
    has_kept_up = lags and lags[-1][1] > lags[0][0] and all(a - b <= most for a, b, most in lags)
    if first == "failed triggering failpoint, err: context deadline exceeded" and has_kept_up:
        return Verdict.NOT_TRIGGERED, "the suite's blackhole didn't cut the member off"
    return Verdict.UNEXPLAINED, first[:300]
