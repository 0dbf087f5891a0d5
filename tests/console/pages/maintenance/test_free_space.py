"""A full database accepts writes again after one action, on Keydeck and on etcd."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.jobs import runner as work
from console.models import AuditRow, Cluster, Job
from kvserver.client import CallFailed
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import states, text_of
from tests.console.support.store import Store
from tests.support.clusters import running_cluster
from tests.support.servers import ServerProcess, kinds

QUOTA_BYTES = 4 * 1024 * 1024
VALUE_BYTES = 100_000
PUTS_MAX = 200


@pytest.fixture(params=kinds())
def full(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ServerProcess]:
    """A member whose database is full of old values of one key."""
    with running_cluster(
        request.param, tmp_path, flags=[f"--quota-backend-bytes={QUOTA_BYTES}"]
    ) as [server]:
        client = server.client()
        with pytest.raises(CallFailed, match="space exceeded"):
            for number in range(PUTS_MAX):
                Store(client).put(b"/blob", bytes([number % 256]) * VALUE_BYTES)
        client.close()
        yield server
        clients.close()


@pytest.fixture
def as_operator(db: None, full: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> Browser:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    clear_sampler_cache()
    cluster = Cluster.objects.create(slug="full", name="full", endpoints=full.client_url)
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


def test_full_database_accepts_writes_after_the_free_space_job(
    as_operator: Browser, full: ServerProcess
) -> None:
    url = reverse("free_space", args=["full"])
    assert "full" in states(as_operator.get(url))
    response = as_operator.post(url, {"step": "start", "keep": "none"})
    job = Job.objects.get()
    assert (job.state, [step["state"] for step in job.steps]) == ("done", ["done"] * 4), job.steps
    page = as_operator.get(response.headers["Location"])
    assert states(page) == ["done"] and "MiB" in text_of(page, "#job .status-text")
    client = full.client()
    Store(client).put(b"/after", b"x" * VALUE_BYTES)
    client.close()
    actions = set(AuditRow.objects.values_list("action", flat=True))
    assert actions == {"compact", "defragment member", "disarm alarm"}


def test_write_to_a_full_database_has_an_unknown_outcome(as_operator: Browser) -> None:
    page = as_operator.post(reverse("grant_lease", args=["full"]), {"ttl": "60"})
    assert "The database is full" in page.text and 'data-outcome="unknown"' in page.text
    assert f'href="{reverse("maintenance", args=["full"])}">Go to Maintenance' in page.text
    assert AuditRow.objects.get().outcome == "sent"
