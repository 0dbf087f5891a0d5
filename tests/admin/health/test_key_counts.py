"""Members with different numbers of keys at the same revision."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.admin.health.model import Health
from kvserver.admin.health.revision_check import check_key_counts
from kvserver.client import Client
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import health_of, responding
from tests.support.members.servers import KEYDECK, ServerProcess, kinds

pytestmark = pytest.mark.integration


def health_with(*servers: ServerProcess) -> Health:
    numbered = enumerate(servers, start=1)
    return health_of(replace(responding(n), reached_at=s.client_url) for n, s in numbered)


def test_different_numbers_of_keys_are_reported_with_each_members_number(tmp_path: Path) -> None:
    with (
        running_cluster(KEYDECK, tmp_path / "one") as [one],
        running_cluster(KEYDECK, tmp_path / "other") as [other],
    ):
        for server, keys in ((one, "ab"), (other, "aa")):
            with server.client() as client:
                for key in keys:
                    client.put(key, "value")
        with one.client() as client:
            [finding] = check_key_counts(client, health_with(one, other, other))
    assert finding.id == "data-corrupt"
    assert finding.summary.endswith("at revision 3: m1 has 2, m2 has 1, m3 has 1.")
    assert "before you trust the majority" in finding.advice
    assert one.client_url in finding.command and other.client_url in finding.command


def write(client: Client) -> None:
    client.put(f"key{client.revision()}", "value")


def write_and_compact(client: Client) -> None:
    write(client)
    client.compact(client.revision())


@pytest.mark.parametrize("kind", kinds())
@pytest.mark.parametrize("between_counts", [write, write_and_compact])
def test_changes_between_the_counts_are_no_difference(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    between_counts: Callable[[Client], None],
) -> None:
    with running_cluster(kind, tmp_path) as [server], server.client() as client:
        with_options = client.with_options

        def change_first(**options):
            between_counts(client)
            return with_options(**options)

        monkeypatch.setattr(client, "with_options", change_first)
        assert list(check_key_counts(client, health_with(server, server))) == []
