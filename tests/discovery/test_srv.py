"""Discovery of the initial members through DNS (spec/cluster.md §8.1, case 28)."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import dns.name
import pytest

from kvserver.app.listeners import Listeners
from kvserver.config import Config
from kvserver.discovery import discover
from kvserver.discovery.srv import SystemDns, client_endpoints
from kvserver.errors import FatalError
from kvserver.observability.logs import Logger
from kvserver.platform.clock import SystemClock
from tests.discovery.dns_server import DnsServer
from tests.support.access.certificates import Authority
from tests.support.members.in_process import Lines, config

ADDRESSES = {
    "a.example.com": "10.0.0.1",
    "b.example.com": "10.0.0.2",
    "c.example.com": "10.0.0.3",
    "10.0.0.1": "10.0.0.1",
}
TWO = {"_etcd-server._tcp.example.com": ["1 0 2380 a.example.com.", "2 0 2380 b.example.com."]}


def discovered_config(
    tmp_path: Path,
    records: Mapping[str, list[str]],
    advertised: str = "http://10.0.0.1:2380",
    lines: Lines | None = None,
    **flags: Any,
) -> Config:
    found = config(
        tmp_path,
        name="me",
        discovery_srv="example.com",
        initial_advertise_peer_urls=(advertised,),
        **flags,
    )
    with DnsServer(dict(records)) as server:
        log = Logger((lines or Lines(),))
        return discover(
            found,
            log,
            lookup=SystemDns(server.resolver),
            resolve=lambda name: ADDRESSES.get(name, ""),
        )


def test_srv_record_of_the_local_member_gets_the_configured_member_name(tmp_path: Path) -> None:
    found = discovered_config(tmp_path, TWO)
    assert found.initial_cluster == {
        "me": ("http://a.example.com:2380",),
        "0": ("http://b.example.com:2380",),
    }
    assert found.initial_cluster_token == "etcd-cluster"


def test_records_of_the_http_and_https_services_get_distinct_names(tmp_path: Path) -> None:
    records = {
        "_etcd-server-ssl._tcp.example.com": ["1 0 1 b.example.com."],
        "_etcd-server._tcp.example.com": ["1 0 2380 a.example.com.", "1 0 2 c.example.com."],
    }
    assert discovered_config(tmp_path, records).initial_cluster == {
        "0": ("https://b.example.com:1",),
        "me": ("http://a.example.com:2380",),
        "1": ("http://c.example.com:2",),
    }


def test_discovery_srv_name_is_appended_to_the_service_name(tmp_path: Path) -> None:
    records = {"_etcd-server-prod._tcp.example.com": ["1 0 2380 a.example.com."]}
    found = discovered_config(tmp_path, records, discovery_srv_name="prod")
    assert found.initial_cluster == {"me": ("http://a.example.com:2380",)}


@pytest.mark.parametrize(
    ("records", "advertised", "text"),
    [
        (TWO, "http://10.0.0.1:9", 'cannot find local etcd member "me" in SRV records'),
        ({}, "http://10.0.0.1:2380", "error querying DNS SRV records: lookup _etcd-server-ssl._t"),
        (
            TWO,
            "https://10.0.0.1:2380",
            "bootstrap at http://a.example.com:2380 from DNS for etcd-server has scheme mismatch "
            "with expected peer https://10.0.0.1:2380",
        ),
    ],
)
def test_invalid_srv_records_are_rejected(
    tmp_path: Path, records: dict[str, list[str]], advertised: str, text: str
) -> None:
    pair = {}
    if advertised.startswith("https"):
        cert, key = Authority().issue("m").write(tmp_path, "m")
        pair = {"peer_cert_file": str(cert), "peer_key_file": str(key)}
    with pytest.raises(FatalError) as refusal:
        discovered_config(tmp_path, records, advertised, **pair)
    assert str(refusal.value).startswith(text)


def test_srv_targets_that_cannot_be_resolved_are_skipped(tmp_path: Path) -> None:
    lines = Lines()
    records = {
        "_etcd-server._tcp.example.com": ["1 0 2380 a.example.com.", "1 0 1 gone.example.com."]
    }
    found = discovered_config(tmp_path, records, lines=lines)
    assert found.initial_cluster == {"me": ("http://a.example.com:2380",)}
    (warning,) = lines.find("failed to resolve a target of an SRV record")
    assert warning["target"] == "gone.example.com"


@pytest.mark.integration
def test_peer_certificates_must_match_the_srv_domain_unless_a_trusted_ca_is_configured(
    tmp_path: Path,
) -> None:
    """Without a private CA, certificates must be valid for the domain. An attacker who spoofs DNS
    doesn't have such a certificate."""
    authority = Authority()
    cert, key = authority.issue("m", "127.0.0.1").write(tmp_path, "m")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    pair = {"peer_cert_file": str(cert), "peer_key_file": str(key)}
    for more, name in (({}, "example.com"), ({"peer_trusted_ca_file": str(ca)}, "")):
        flags = config(tmp_path, discovery_srv="example.com", **pair, **more)
        assert Listeners(flags, SystemClock(), Logger((Lines(),))).peer_client.server_name == name


@pytest.mark.parametrize("ndots", [1, 5])
@pytest.mark.parametrize("domain", ["db", "db.example.com", "db.example.com."])
def test_search_domains_apply_to_the_domain_but_not_to_targets(domain: str, ndots: int) -> None:
    with DnsServer({"_etcd-client._tcp.db.example.com": ["1 0 1 a.example.com."]}) as server:
        resolver = server.resolver
        resolver.ndots = ndots
        resolver.search = [dns.name.from_text(name) for name in ("example.org", "example.com")]
        found = client_endpoints(domain, "", SystemDns(resolver), accepts_http=True, warn=print)
    assert found == ["http://a.example.com.:1"]
