"""The table of the sizing guide: how much processor time the busiest member needs for each call.

A small machine can't give each member a core. But Keydeck serves requests on one core, so this time
limits the cluster on any machine.
"""

from __future__ import annotations

from dataclasses import replace

from bench.ratios import table
from bench.throughput import LOADS, READ_KEY, Row, Setup, measure_rounds
from tests.support.members.servers import ETCD, KEYDECK

_, _, PUT, GET, TXN, PUT_8_KB, _ = LOADS
SERIALIZABLE = replace(
    GET, name="serializable get, 1000 clients", command=f"range {READ_KEY} --consistency=s"
)
SETUPS = {
    "1 member": (Setup(1), (PUT, TXN, PUT_8_KB, GET, SERIALIZABLE)),
    "3 members": (Setup(3), (PUT, PUT_8_KB, GET, SERIALIZABLE)),
    "5 members": (Setup(5), (PUT, GET)),
    "3 members and a learner": (Setup(3, learners=1), (SERIALIZABLE,)),
}


def compare(rounds: int, scale: float) -> str:
    """Measure all `SETUPS` with `scale` times their number of calls, and return the table."""
    rows = [
        [f"{cluster}: {load}", *cells(row)]
        for cluster, (setup, loads) in SETUPS.items()
        for load, row in measure_rounds(rounds, scale, setup, loads).items()
    ]
    headings = ["cluster and load", "Keydeck, calls/s here", "Keydeck, µs", "etcd, µs"]
    return table([*headings, "Keydeck's limit, calls/s", "cores for etcd to match it"], rows)


def cells(row: Row) -> list[str]:
    etcd, keydeck = map(row.busiest_cpu_seconds.median, (ETCD, KEYDECK))
    measured = f"{row.per_second.median(KEYDECK):,.0f}"
    if min(etcd, keydeck) <= 0:
        return [measured, *["too few calls"] * 4]
    times = (f"{seconds * 1e6:.0f}" for seconds in (keydeck, etcd))
    return [measured, *times, f"{round(1 / keydeck, -2):,.0f}", f"{etcd / keydeck:.1f}"]
