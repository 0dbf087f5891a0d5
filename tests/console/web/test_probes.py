"""`/healthz`, `/readyz` and `/metrics`."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.utils.timezone import now
from prometheus_client.parser import text_string_to_metric_families

from console.models import Cluster, Heartbeat
from console.monitoring.background import Lease

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def renewed_lease(db, monkeypatch) -> None:
    lease = Lease()
    lease.renew()
    monkeypatch.setattr("console.web.probes.lease", lease)


def test_process_without_background_tasks_is_ready_but_not_healthy(client, monkeypatch) -> None:
    standby = Lease()
    monkeypatch.setattr("console.web.probes.lease", standby)
    assert client.get("/healthz").status_code == 503
    assert client.get("/readyz").status_code == 200
    standby.renew()
    assert not standby.is_held
    assert client.get("/healthz").status_code == 200


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics"])
def test_probe_needs_no_session_host_name_or_https(client, settings, path: str) -> None:
    settings.SECURE_SSL_REDIRECT = True
    Cluster.objects.create(slug="payments", name="payments", endpoints="http://payments:2379")
    response = client.get(path, headers={"Host": "10.1.2.3:8000"})
    assert response.status_code == 200
    assert "payments" not in response.text
    assert not response.cookies


def test_stalled_task_is_reported_by_both_probes(client) -> None:
    Heartbeat.objects.create(task="recorder", due_at=now())
    assert client.get("/healthz").json()["status"] == "ok"
    Heartbeat.objects.create(task="scheduler", due_at=now() - timedelta(hours=1))
    assert client.get("/healthz").status_code == 503
    health = client.get("/healthz").json()
    assert (health["status"], health["stalled_tasks"]) == ("degraded", ["scheduler"])
    families = {
        one.name: one for one in text_string_to_metric_families(client.get("/metrics").text)
    }
    stalled = families["keydeck_console_task_stalled"].samples
    assert {one.labels["task"]: one.value for one in stalled} == {"recorder": 0, "scheduler": 1}
