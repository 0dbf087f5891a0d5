"""The table of results: medians of both sides, their ratio and the target for the ratio."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median

from bench.measures import Sample
from bench.targets import Cpu

CORES = 8
"""The CPU count of a typical control plane, used to estimate the maximum rates."""
GENERATOR_BOUND = 0.9
"""The share of a CPU above which the generator may have limited the result."""


@dataclass(frozen=True, slots=True)
class Row:
    """How a result is shown: its unit, whether higher is better, and the target for its ratio."""

    unit: str
    more_is_better: bool
    budget: str = ""


ROWS = {
    "put 1x1": Row("/s", True),
    "put latency p50": Row("ms", False, "≤ 0.9"),
    "put latency p99": Row("ms", False, "≤ 0.9"),
    "put 100x10": Row("/s", True, "≥ 2.5"),
    "get linearizable": Row("/s", True, "≥ 3"),
    "get serializable": Row("/s", True, "≥ 3"),
    "get with deadline": Row("/s", True),
    "range of 1000 keys": Row("/s", True),
    "response of 5 MB, 10 values": Row("/s", True, "≥ 1.5"),
    "response of 5 MB, 500 values": Row("/s", True, "≥ 1.5"),
    "watch delay p50, 5 MB responses on other connection": Row("ms", False, "≤ 1"),
    "watch delay p50, 5 MB responses on same connection": Row("ms", False, "≤ 1"),
    "txn create 100x10": Row("/s", True, "≥ 2"),
    "watch deliveries": Row("/s", True, "≥ 2"),
    "lease keep-alives": Row("/s", True, "≥ 1.5"),
    "load of the large keyspace": Row("/s", True),
    "page of 100": Row("/s", True, "≥ 100"),
    "memory after load (RSS)": Row("MB", False, "≤ 0.5"),
    "memory after load (anonymous)": Row("MB", False),
    "restart": Row("s", False, "≤ 0.5"),
    "memory after restart (RSS)": Row("MB", False, "≤ 0.8"),
    "compaction of the large keyspace": Row("s", False),
    "list of 10,000 objects, pages": Row("s", False),
    "list of 10,000 objects, stream": Row("s", False),
    "watch delay p50, 1000 watchers": Row("ms", False),
    "watch delay p99, 1000 watchers": Row("ms", False),
    "leases granted": Row("/s", True),
    "keep-alives of 100,000 leases": Row("/s", True),
    "compaction": Row("s", False, "≤ 1"),
    "defragmentation": Row("s", False),
    "put p99 meanwhile": Row("ms", False),
    "put max meanwhile": Row("ms", False),
}
ROWS |= {
    f"{operation}, {what}": Row(unit, False)
    for operation in ("no operation", "DeleteRange", "LeaseRevoke", "Compact", "10 logins")
    for what, unit in (
        ("duration", "s"),
        ("slowest get meanwhile", "ms"),
        ("slowest put meanwhile", "ms"),
    )
}
_CLUSTER_BUDGETS = {"/s": "≥ 1", "ms": "≤ 1", "µs": ""}
ROWS |= {
    f"{what}, {who}": Row(unit, unit == "/s", _CLUSTER_BUDGETS[unit] if "p99" not in what else "")
    for who in ("leader", "follower")
    for what, unit in (("put 1x1", "/s"), ("put p50", "ms"), ("put p99", "ms"))
}
ROWS |= {
    f"put {load}, {what}": Row(unit, unit == "/s", _CLUSTER_BUDGETS[unit])
    for load in ("1x64", "8x8", "100x10")
    for what, unit in (("leader", "/s"), ("leader CPU", "µs"), ("follower CPU", "µs"))
}
ROWS |= {
    "watch delay p50, follower": Row("ms", False, "≤ 1"),
    "lock handovers, followers": Row("/s", True, "≥ 1.5"),
}
"""The rows of the cluster benchmark (bench/cluster.py)."""
_FACTOR = {"/s": 1.0, "ms": 1e3, "MB": 1 / 1e6, "s": 1.0, "µs": 1e6}


@dataclass
class Samples:
    """All samples of a run, by row and side."""

    labels: tuple[str, str]
    values: dict[str, tuple[list[float], list[float]]] = field(default_factory=dict)
    cpu: dict[str, tuple[list[Cpu], list[Cpu]]] = field(default_factory=dict)
    generator_share: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def add(self, side: int, sample: Sample) -> None:
        for name, value in sample.values.items():
            self.values.setdefault(name, ([], []))[side].append(value)
            share = max(self.generator_share.get(name, 0.0), sample.generator_share)
            self.generator_share[name] = share
        if sample.cpu_per_call is not None:
            self.cpu.setdefault(list(sample.values)[-1], ([], []))[side].append(sample.cpu_per_call)

    def ratio(self, name: str) -> float | None:
        reference, subject = self.values[name]
        if not reference or not subject or not median(reference):
            return None
        return median(subject) / median(reference)


def _shown(value: float, unit: str) -> str:
    scaled = value * _FACTOR[unit]
    digits = 0 if scaled >= 1000 else 1 if scaled >= 100 else 2
    return f"{scaled:,.{digits}f} {unit}"


def table(samples: Samples, title: Sequence[str]) -> str:
    """The whole report as markdown. Ratios are Keydeck's value divided by etcd's."""
    reference, subject = samples.labels
    lines = [*title, "", f"| measure | {reference} | {subject} | ratio | budget |"]
    lines.append("|---|---:|---:|---:|---:|")
    for name, row in ROWS.items():
        if name not in samples.values:
            continue
        cells = [_shown(median(side), row.unit) if side else "—" for side in samples.values[name]]
        ratio = samples.ratio(name)
        flag = " (generator-bound)" if samples.generator_share[name] > GENERATOR_BOUND else ""
        shown = "—" if ratio is None else f"{ratio:.2f}{flag}"
        arrow = "↑" if row.more_is_better else "↓"
        lines.append(f"| {name} {arrow} | {cells[0]} | {cells[1]} | {shown} | {row.budget} |")
    lines += _cpu_table(samples)
    lines += ["", "↑ higher is better, ↓ lower is better; 256-byte values; medians of all rounds."]
    lines += samples.notes
    return "\n".join(lines) + "\n"


def _cpu_table(samples: Samples) -> list[str]:
    """Return the table of server CPU time per call, which hardly depends on other load, and of the
    rate that this allows with `CORES` CPUs. Keydeck's event loop uses one CPU; etcd uses all."""
    labels = samples.labels
    lines = [
        "",
        f"| server CPU per call ↓ | {labels[0]} | {labels[1]} | ratio "
        f"| {labels[0]}: calls/s on {CORES} cores ↑ | {labels[1]} | ratio |",
        "|---|---:|---:|---:|---:|---:|---:|",
    ]
    for name, (reference, subject) in samples.cpu.items():
        if reference and subject:
            etcd, keydeck = (
                median(cpu.total for cpu in side) * 1e6 for side in (reference, subject)
            )
            loop = median(cpu.main_thread for cpu in subject) * 1e6
            ceilings = CORES * 1e6 / etcd, 1e6 / max(loop, 0.01)
            lines.append(
                f"| {name} | {etcd:.1f} µs | {keydeck:.1f} µs | {keydeck / etcd:.2f} "
                f"| {ceilings[0]:,.0f} | {ceilings[1]:,.0f} | {ceilings[1] / ceilings[0]:.2f} |"
            )
    return lines if len(lines) > 3 else []
