"""The certificates of auto-TLS (spec/config.md §5 rule 8, case 18)."""

from __future__ import annotations

import stat
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvserver.platform.clock import utc
from kvserver.tls import ClientTls, ServerTls, TlsSettings
from kvserver.tls.self_signed import self_signed_pair
from kvserver.tls.settings import TlsError
from tests.tls.handshakes import Warnings, handshake

NOW = 1_800_000_000.0


def create_certificate(directory: Path, **options: object) -> x509.Certificate:
    cert, _ = self_signed_pair(str(directory), ["127.0.0.1", "host.local"], 2, NOW, **options)  # type: ignore[arg-type]
    return x509.load_pem_x509_certificate(Path(cert).read_bytes())


def test_self_signed_certificate_has_etcds_properties(tmp_path: Path) -> None:
    certificate = create_certificate(tmp_path / "fixtures" / "client")
    key = certificate.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert isinstance(key.curve, ec.SECP521R1)
    assert isinstance(certificate.signature_hash_algorithm, hashes.SHA512)
    names = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    assert [name.value for name in names] == ["etcd"]
    assert certificate.not_valid_before_utc == utc(NOW)
    assert certificate.not_valid_after_utc == utc(NOW) + timedelta(days=2 * 365)
    found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(address) for address in found.get_values_for_type(x509.IPAddress)] == ["127.0.0.1"]
    assert found.get_values_for_type(x509.DNSName) == ["host.local"]
    usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.SERVER_AUTH]
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert modes["key.pem"] == 0o600
    assert modes["cert.pem"] == 0o644
    assert modes["client"] == 0o700
    assert len(modes) == 4, "nothing else is left behind"


def test_self_signed_peer_certificate_also_allows_client_authentication(tmp_path: Path) -> None:
    usage = create_certificate(
        tmp_path, is_for_clients_too=True
    ).extensions.get_extension_for_class(x509.ExtendedKeyUsage)
    assert ExtendedKeyUsageOID.CLIENT_AUTH in usage.value


def test_self_signed_certificate_is_created_once(tmp_path: Path) -> None:
    first = create_certificate(tmp_path)
    assert create_certificate(tmp_path) == first
    (tmp_path / "key.pem").unlink()
    assert create_certificate(tmp_path) != first


def test_certificate_validity_must_be_positive(tmp_path: Path) -> None:
    with pytest.raises(TlsError, match="selfSignedCertValidity is invalid"):
        self_signed_pair(str(tmp_path), ["h"], 0, NOW)


def test_members_with_self_signed_certificates_do_not_verify_their_peers(tmp_path: Path) -> None:
    sides = []
    for name in ("one", "two"):
        cert, key = self_signed_pair(str(tmp_path / name), ["10.0.0.1"], 1, NOW)
        sides.append(TlsSettings(cert_file=cert, key_file=key, is_self_signed=True))
    server, client = sides
    handshake(
        ServerTls(server, Warnings([])).context(),
        ClientTls(client, Warnings([])).context(),
    )
