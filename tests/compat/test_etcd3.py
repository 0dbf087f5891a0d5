"""The Python client `etcd3` 0.12 gives the same results with Keydeck as with etcd."""

from __future__ import annotations

import pytest

from tests.compat.members import StartMember, run_etcd3_session
from tests.support.etcd_binaries import EtcdRelease

pytestmark = pytest.mark.processes


def test_etcd3_client_session_has_the_same_output(
    release: EtcdRelease, start_etcd: StartMember, start_subject: StartMember
) -> None:
    member, reference = start_subject(), start_etcd(release)
    told = run_etcd3_session(member)
    assert told == run_etcd3_session(reference)
    for part in ("== keys_and_values", "== transactions", "== leases", "== locks", "== watches"):
        assert part in told
    assert "disarmed ['" in told or "disarmed [1]" in told, told
