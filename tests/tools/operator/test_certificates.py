"""Certificates that the operator issues."""

from __future__ import annotations

import ssl
import time
from pathlib import Path

from kvserver.tls import TlsSettings
from kvserver.tools.operator.certificates import issue, new_authority
from tests.tls.handshakes import handshake


def test_member_certificate_passes_strict_verification(tmp_path: Path) -> None:
    """Python verifies certificates strictly from version 3.13 on."""
    now = time.time()
    authority = new_authority("config", now)
    member = issue(authority, "config-0", ["127.0.0.1"], now, 3600.0)
    cert, key = tmp_path / "member.crt", tmp_path / "member.key"
    cert.write_bytes(member.certificate)
    key.write_bytes(member.key)
    client = ssl.create_default_context(cadata=authority.certificate.decode())
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    server = TlsSettings(cert_file=str(cert), key_file=str(key)).server_context()
    handshake(server, client)
