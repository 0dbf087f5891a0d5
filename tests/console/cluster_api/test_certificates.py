"""The cache of the expiry times of members' certificates."""

from __future__ import annotations

from types import SimpleNamespace

from console.cluster_api import certificates
from kvserver.admin.health.facts import Member
from kvserver.client import ClientConfig, Endpoint
from tests.support.members.servers import wait_until

URL = "https://m1:2379"
CONFIG = ClientConfig((Endpoint.parse(URL),))


def test_renewal_of_an_expired_certificate_is_noticed_within_seconds(monkeypatch) -> None:
    now, end = 1000, 900
    clock = SimpleNamespace(time=lambda: now, monotonic=lambda: now)
    monkeypatch.setattr(certificates, "time", clock)
    monkeypatch.setattr(certificates, "certificate_end", lambda *_: end)
    cache, members = certificates.Certificates(), [Member(1, "m1", False, (URL,))]
    wait_until(lambda: cache.ends(members, CONFIG) == {URL: end}, 10, "the expired certificate")
    now, end = 1010, 9000
    wait_until(lambda: cache.ends(members, CONFIG) == {URL: end}, 10, "the renewed certificate")
