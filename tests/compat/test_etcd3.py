"""The Python client `etcd3` 0.12 gives the same results with Keydeck as with etcd."""

from __future__ import annotations

from tests.compat.members import StartMember, run_etcd3_session
from tests.support.programs.etcd_binaries import EtcdRelease


def test_python_etcd3_client_gets_the_same_results_as_with_etcd(
    release: EtcdRelease, start_etcd: StartMember, start_subject: StartMember
) -> None:
    member, reference = start_subject(), start_etcd(release)
    output = run_etcd3_session(member)
    assert output == run_etcd3_session(reference)
    for part in ("== keys_and_values", "== transactions", "== leases", "== locks", "== watches"):
        assert part in output
    assert "disarmed ['" in output or "disarmed [1]" in output, output
