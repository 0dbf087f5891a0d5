"""Replays the writes of real Kubernetes and Patroni, as tests/fixtures/record_writes.py saw them.

The recording has three phases:

- `setup`: the Deployment `shop` and the database cluster `pg` are created.
- `changes`: a person changes Patroni's `work_mem` (4MB to 64MB) and `ttl` (30 to 60), and the
  Deployment's replicas (3 to 5), image (shop:1.4 to shop:1.5) and `LOG_LEVEL` (info to debug), and
  switches the database over. The controllers react.
- `idle`: there are only heartbeats, for `IDLE_SECONDS`.
"""

from __future__ import annotations

import base64
import json
import lzma
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from kvserver.client import Client

RECORDING = Path(__file__).parents[1] / "fixtures" / "recorded-writes.jsonl.xz"
IDLE_SECONDS = 20
LEASE_SECONDS = 3600
NODE_HEARTBEAT_SECONDS = 10
DEPLOYMENT = b"/registry/deployments/default/shop"
PATRONI_CONFIG = b"/service/pg/config"


@dataclass(frozen=True, slots=True)
class Write:
    """A put or a deletion, which had a revision to itself."""

    phase: str
    key: bytes
    value: bytes
    is_delete: bool
    has_lease: bool


def recorded_writes(idle_seconds: int = IDLE_SECONDS) -> list[Write]:
    """Return the writes, oldest first. The last phase is repeated to last `idle_seconds`."""
    writes = []
    for line in lzma.decompress(RECORDING.read_bytes()).splitlines():
        fields = json.loads(line)
        fields["key"] = fields["key"].encode()
        fields["value"] = base64.b64decode(fields["value"])
        writes.append(Write(**fields))
    active = [write for write in writes if write.phase != "idle"]
    idle = [write for write in writes if write.phase == "idle"]
    return active + idle * (idle_seconds // IDLE_SECONDS)


def replay(client: Client, prefix: bytes = b"/", idle_seconds: int = IDLE_SECONDS) -> None:
    """Send the writes without pauses. `prefix` replaces the first slash of each key."""
    lease = client.grant_lease(LEASE_SECONDS).ID
    for write in recorded_writes(idle_seconds):
        key = prefix + write.key.removeprefix(b"/")
        if write.is_delete:
            client.delete(key)
        else:
            client.put(key, write.value, lease=lease if write.has_lease else 0)


def write_node_heartbeats(client: Client, nodes: int, seconds: int, prefix: bytes = b"/") -> None:
    """Renew the Leases of Kubernetes nodes as often as they do in `seconds`, without pauses. The
    values are those of the controller manager's recorded Lease."""
    writes = recorded_writes()
    values = [write.value for write in writes if write.key.endswith(b"/kube-controller-manager")]
    keys = [prefix + b"registry/leases/kube-node-lease/node-%d" % node for node in range(nodes)]
    with ThreadPoolExecutor(16) as pool:
        for beat in range(seconds // NODE_HEARTBEAT_SECONDS):
            list(pool.map(client.put, keys, [values[beat % len(values)]] * nodes))
