"""A sorted read with a limit but no order, which etcd answers wrongly (spec/kv.md R10)."""

from __future__ import annotations

from pathlib import Path

from tests.support.members.clusters import cluster_of
from tests.support.members.servers import ETCD, program
from tests.tools.cli.calling import call


def test_kvctl_gets_the_lowest_value_from_etcd_too(tmp_path: Path) -> None:
    with cluster_of(tmp_path, program(ETCD)) as cluster:
        for key, value in (b"a", b"3"), (b"b", b"2"), (b"c", b"1"):
            cluster[0].put(key, value)
        words = ["get", "", "--prefix", "--sort-by=VALUE", "--limit=1", "--print-value-only"]
        assert call(f"--endpoints={cluster[0].process.endpoint}", *words).out == "1\n"
