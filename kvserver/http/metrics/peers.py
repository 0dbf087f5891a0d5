"""Metrics of the traffic between members (spec/observability.md §2.5)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal

from kvserver.membership.ids import format_id
from kvserver.observability.histogram import merged
from kvserver.observability.metrics import Family, Registry, Samples, Value
from kvserver.rafthttp.stats import SNAPSHOT_BUCKETS, PeerStats, SnapshotStats

if TYPE_CHECKING:
    from kvserver.membership.membership import Membership
    from kvserver.rafthttp.network import PeerNetwork

Kind = Literal["counter", "gauge", "histogram"]
Row = tuple[str, Kind, str, Callable[[PeerStats], Value]]

TO: tuple[Row, ...] = (
    (
        "sent_bytes_total",
        "counter",
        "The total number of bytes sent to peers.",
        lambda link: link.sent_bytes,
    ),
    (
        "sent_failures_total",
        "counter",
        "The total number of send failures from peers.",
        lambda link: link.sent_failures,
    ),
    (
        "round_trip_time_seconds",
        "histogram",
        "Round-Trip-Time histogram between peers.",
        lambda link: link.round_trip,
    ),
)
FROM: tuple[Row, ...] = (
    (
        "received_bytes_total",
        "counter",
        "The total number of bytes received from peers.",
        lambda link: link.received_bytes,
    ),
    (
        "received_failures_total",
        "counter",
        "The total number of receive failures from peers.",
        lambda link: link.received_failures,
    ),
)
SNAPSHOTS: tuple[tuple[str, Kind, str, Callable[[SnapshotStats], Value]], ...] = (
    ("success", "counter", "successful snapshot {}s", lambda one: one.successes),
    ("failures", "counter", "snapshot {} failures", lambda one: one.failures),
    ("inflights_total", "gauge", "inflight snapshot {}s", lambda one: one.inflights),
    ("total_duration_seconds", "histogram", "duration of snapshot {}s", lambda one: one.seconds),
)


def register_peers(registry: Registry, network: PeerNetwork, membership: Membership) -> None:
    def add(
        name: str, kind: Kind, help_text: str, label: str, read: Callable[[PeerStats], Value]
    ) -> None:
        def samples() -> Samples:
            stats = sorted(network.stats.items())
            return [({label: format_id(number)}, read(link)) for number, link in stats]

        registry.add(Family(name, kind, help_text, samples))

    for label, rows in (("To", TO), ("From", FROM)):
        for name, kind, help_text, read in rows:
            add(f"etcd_network_peer_{name}", kind, help_text, label, read)
    for way, label in (("send", "To"), ("receive", "From")):
        for suffix, kind, text, of_one in SNAPSHOTS:
            add(
                f"etcd_network_snapshot_{way}_{suffix}",
                kind,
                f"Total {text.format(way)}.",
                label,
                lambda link, way=way, of_one=of_one: of_one(  # type: ignore[misc]
                    link.sent if way == "send" else link.received
                ),
            )
    registry.single(
        "etcd_snap_db_save_total_duration_seconds",
        "histogram",
        "The total latency distributions of v3 snapshot save",
        lambda: merged(SNAPSHOT_BUCKETS, [f.received.seconds for f in network.stats.values()]),
    )
    _register_links(registry, network, membership)


def _register_links(registry: Registry, network: PeerNetwork, membership: Membership) -> None:
    local = format_id(network.identity.member_id)

    def labels(number: int) -> dict[str, str]:
        return {"Local": local, "Remote": format_id(number)}

    def known() -> Samples:
        """This member and the removed ones are among them."""
        yield from ((labels(member.id), 1) for member in membership.members())
        yield from ((labels(number), 0) for number in membership.removed())

    for name, kind, help_text, read in (
        (
            "etcd_network_known_peers",
            "gauge",
            "The current number of known peers.",
            known,
        ),
        (
            "etcd_network_active_peers",
            "gauge",
            "The current number of active peer connections.",
            lambda: [(labels(p.id), int(p.active_since is not None)) for p in network.peers()],
        ),
        (
            "etcd_network_disconnected_peers_total",
            "counter",
            "The total number of disconnected peers.",
            lambda: [(labels(number), f.disconnects) for number, f in network.stats.items()],
        ),
    ):
        registry.add(Family(name, kind, help_text, read))  # type: ignore[arg-type]
