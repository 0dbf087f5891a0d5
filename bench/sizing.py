"""Estimates on how many cores etcd would serve as many requests as Keydeck.

Keydeck serves requests on one thread, the event loop. So on a large machine, the CPU time of the
leader's loop limits the cluster. The estimate assumes that etcd's leader can use all cores equally.
"""

from __future__ import annotations

from bench.ratios import table
from bench.throughput import LOADS, Row, Setup, measure_rounds
from tests.support.members.servers import ETCD, KEYDECK

_, _, PUT, GET, *_ = LOADS


def compare(rounds: int, scale: float) -> str:
    """Measure puts and gets with `scale` times their number of calls, and return the table."""
    rows = measure_rounds(rounds, scale, Setup(), (PUT, GET))
    headings = ["load", "Keydeck's event loop", "etcd's process", "cores for etcd to draw level"]
    return table(headings, ([name, *cells(row)] for name, row in rows.items()))


def cells(row: Row) -> list[str]:
    keydeck = row.leader_loop_cpu_seconds.median(KEYDECK)
    etcd = row.leader_cpu_seconds.median(ETCD)
    if min(etcd, keydeck) <= 0:
        return ["too few calls"] * 3
    return [f"{keydeck * 1e6:.0f} µs", f"{etcd * 1e6:.0f} µs", f"{etcd / keydeck:.1f}"]
