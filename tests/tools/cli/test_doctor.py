"""The checks of `kvctl doctor` that need more than the members' status."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from kvserver.admin import observer
from kvserver.client import Client
from kvserver.tools.kvctl import doctor
from tests.support.certificates import Authority
from tests.support.in_process import running


def test_quota_is_read_from_the_metrics_if_the_status_lacks_it(server, monkeypatch) -> None:
    status_of, sizes = observer.status_of, {"db_quota_bytes": 0, "db_size_bytes": 2**40}
    monkeypatch.setattr(observer, "status_of", lambda found: replace(status_of(found), **sizes))
    with Client(server.client_url) as client:
        assert doctor.examine(client, 60).has_finding("near-quota")


def test_large_folder_at_the_top_level_is_reported(kvctl, done, monkeypatch) -> None:
    monkeypatch.setattr(doctor, "MANY_KEYS", 2)
    for key in "/jobs/1", "/jobs/2", "/jobs/3", "other":
        done("put", key, "value")
    assert "75% of 4 keys begin with /jobs\n" in kvctl("doctor").out


async def test_certificate_is_read_with_mutual_tls_1_2(tmp_path: Path) -> None:
    authority, urls = Authority(), ("https://127.0.0.1:0",)
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca, _ = authority.identity.write(tmp_path, "ca")
    files = {"cert_file": str(certificate), "key_file": str(key)}
    flags = {"trusted_ca_file": str(ca), "client_cert_auth": True, "tls_max_version": "TLS1.2"}
    async with running(tmp_path / "data", listen_client_urls=urls, **files, **flags) as member:
        with Client(f"https://{member.address}", ca_file=ca, **files) as client:
            assert (await asyncio.to_thread(doctor.examine, client, 60)).has_finding("certificate")
