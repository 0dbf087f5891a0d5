"""The verdicts and the clean-up of `kvctl check`, with given measurements."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from kvserver.tools.kvctl.cluster import check
from kvserver.tools.kvctl.cluster.check import Results
from kvserver.tools.kvctl.connection import Connection

QUICK = [0.01] * 150
Measure = Callable[[Results], None]


@pytest.fixture
def measure(monkeypatch: pytest.MonkeyPatch) -> Measure:
    """A function that replaces the load by one put under `load/`, and sets its results."""

    def set_results(results: Results) -> None:
        def write_keys(connection: Connection, *_: object) -> Results:
            connection.client.put("load/a", "v")
            return results

        monkeypatch.setattr(check, "write_keys", write_keys)

    return set_results


@pytest.mark.parametrize(
    ("results", "verdict", "code"),
    [
        (Results(QUICK, Counter(), 1.0), "PASS", 0),
        (Results(QUICK, Counter(), 2.0), "FAIL", 1),
        (Results([*QUICK, 0.6], Counter(), 1.0), "FAIL", 1),
        (Results([0.01, 0.4] * 75, Counter(), 1.0), "FAIL", 1),
        (Results(QUICK, Counter(["request timed out"]), 1.0), "FAIL", 1),
    ],
    ids=["healthy", "low throughput", "one slow request", "high deviation", "an error"],
)
def test_perf_gives_its_verdict_and_deletes_its_keys(
    kvctl, done, measure: Measure, results: Results, verdict: str, code: int
) -> None:
    measure(results)
    result = kvctl("check", "perf", "--prefix=load/")
    assert (result.out.splitlines()[-1], result.code) == (verdict, code)
    assert done("get", "load/", "--prefix") == ""


@pytest.mark.parametrize(("errors", "code"), [([], 0), (["request timed out"], 1)])
def test_datascale_fails_after_an_error_and_deletes_its_keys(
    kvctl, done, measure: Measure, errors: list[str], code: int
) -> None:
    measure(Results(QUICK, Counter(errors), 1.0))
    result = kvctl("check", "datascale", "--prefix=load/")
    assert (result.code, "PASS" in result.out) == (code, not errors)
    assert done("get", "load/", "--prefix") == ""


@pytest.mark.parametrize("command", ["perf", "datascale"])
def test_prefix_with_keys_is_refused_and_kept(kvctl, done, measure: Measure, command: str) -> None:
    measure(Results(QUICK, Counter(), 1.0))
    done("put", "used/a", "v")
    assert "has keys" in kvctl("check", command, "--prefix=used/").err
    assert done("get", "used/a") == "used/a\nv\n"
