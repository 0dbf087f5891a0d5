"""Random operations give the same responses on a real etcd and on Keydeck.

They cover KV with all options, RangeStream, nested transactions, compaction, HashKV, leases and
keep-alives, alarms and watches (spec/kv.md, spec/watch.md, spec/lease.md, spec/maintenance.md).
`differences` lists the allowed differences. A seed that ever failed stays in `RUNS`.
"""

from __future__ import annotations

import os

import pytest

from tests.compat.members import StartMember
from tests.compat.runner import Comparison
from tests.support.programs.etcd_binaries import OLD_ETCD, EtcdRelease

RUNS = [pytest.param("3.4", 1, marks=OLD_ETCD), pytest.param("3.5", 2, marks=OLD_ETCD), ("3.7", 1)]
"""The etcd release and the seed of each run."""
OPERATIONS = int(os.environ.get("KEYDECK_DIFFERENTIAL_OPERATIONS", "8000"))
"""The number of operations in each run."""


@pytest.mark.parametrize(("release", "seed"), RUNS, indirect=["release"])
def test_random_operations_get_the_same_responses_as_from_etcd(
    release: EtcdRelease, start_etcd: StartMember, start_subject: StartMember, seed: int
) -> None:
    reference, subject = start_etcd(release), start_subject()
    comparison = Comparison(reference.endpoint, subject.endpoint, seed)
    report = comparison.run(OPERATIONS)
    assert not report.differences, str(report)
    assert report.operations >= OPERATIONS
    # Most operations are successful writes, or reads that find keys.
    assert report.revision > OPERATIONS // 10

    for member in (reference, subject):
        member.terminate()
        member.start()
    report = comparison.compare_state(reference.endpoint, subject.endpoint)
    assert not report.differences, "after a restart: " + str(report)
