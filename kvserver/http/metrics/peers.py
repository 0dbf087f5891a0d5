"""Metrics of the traffic between members (spec/observability.md §2.5)."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.membership.ids import format_id
from kvserver.membership.membership import Membership
from kvserver.observability.histogram import merged
from kvserver.observability.metrics import Kind, Registry, Samples, Value
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.stats import SNAPSHOT_BUCKETS, PeerStats, SnapshotStats


def register_peers(registry: Registry, network: PeerNetwork, membership: Membership) -> None:
    def add(
        name: str, kind: Kind, help_text: str, label: str, read: Callable[[PeerStats], Value]
    ) -> None:
        def samples() -> Samples:
            stats = sorted(network.stats.items())
            return [({label: format_id(peer_id)}, read(peer)) for peer_id, peer in stats]

        registry.labelled(f"etcd_network_{name}", kind, help_text, samples)

    def add_snapshots(
        verb: str, label: str, stats_of: Callable[[PeerStats], SnapshotStats]
    ) -> None:
        name = f"snapshot_{verb}"
        add(
            f"{name}_success",
            "counter",
            "Finished snapshot transfers.",
            label,
            lambda peer: stats_of(peer).successes,
        )
        add(
            f"{name}_failures",
            "counter",
            "Failed snapshot transfers.",
            label,
            lambda peer: stats_of(peer).failures,
        )
        add(
            f"{name}_inflights_total",
            "gauge",
            "Running snapshot transfers.",
            label,
            lambda peer: stats_of(peer).inflights,
        )
        add(
            f"{name}_total_duration_seconds",
            "histogram",
            "Duration of a snapshot transfer.",
            label,
            lambda peer: stats_of(peer).seconds,
        )

    def save_times() -> Samples:
        histograms = [peer.received.seconds for peer in network.stats.values()]
        return [({}, merged(SNAPSHOT_BUCKETS, histograms))]

    add("peer_sent_bytes_total", "counter", "Sent bytes.", "To", lambda peer: peer.sent_bytes)
    add(
        "peer_sent_failures_total",
        "counter",
        "Failures to send to a peer.",
        "To",
        lambda peer: peer.sent_failures,
    )
    add(
        "peer_round_trip_time_seconds",
        "histogram",
        "Round-trip time to a peer.",
        "To",
        lambda peer: peer.round_trip,
    )
    add(
        "peer_received_bytes_total",
        "counter",
        "Received bytes.",
        "From",
        lambda peer: peer.received_bytes,
    )
    add(
        "peer_received_failures_total",
        "counter",
        "Failures to receive from a peer.",
        "From",
        lambda peer: peer.received_failures,
    )
    add_snapshots("send", "To", lambda peer: peer.sent)
    add_snapshots("receive", "From", lambda peer: peer.received)
    registry.labelled(
        "etcd_snap_db_save_total_duration_seconds",
        "histogram",
        "Time to receive and save a database.",
        save_times,
    )
    _register_links(registry, network, membership)


def _register_links(registry: Registry, network: PeerNetwork, membership: Membership) -> None:
    def labels(peer_id: int) -> dict[str, str]:
        return {"Local": format_id(network.identity.member_id), "Remote": format_id(peer_id)}

    def known() -> Samples:
        yield from ((labels(member.id), 1) for member in membership.members())
        yield from ((labels(removed), 0) for removed in membership.removed())

    def active() -> Samples:
        return [(labels(peer.id), peer.active_since is not None) for peer in network.peers()]

    def failed_probes() -> Samples:
        return [(labels(peer.id), peer.stats.failed_probes) for peer in network.peers()]

    def disconnects() -> Samples:
        return [(labels(peer_id), peer.disconnects) for peer_id, peer in network.stats.items()]

    registry.labelled(
        "etcd_network_known_peers", "gauge", "1 for members, 0 for removed ones.", known
    )
    registry.labelled("etcd_network_active_peers", "gauge", "1 for connected members.", active)
    registry.labelled(
        "etcd_network_disconnected_peers_total", "counter", "Lost connections.", disconnects
    )
    registry.labelled(
        "keydeck_peer_failed_probes",
        "gauge",
        "Probes of a peer that have failed in a row. Each probe opens a new connection.",
        failed_probes,
    )
