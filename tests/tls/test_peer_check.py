"""Peer TLS settings with which Keydeck members reject each other (spec/config.md §5 rule 12)."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvserver.tls.peer_check import NETSCAPE_TYPE_OID, peer_tls_problem
from tests.support.access.certificates import ONLY_ENCIPHERMENT, Authority
from tests.tls.handshakes import Files, handshake

NETSCAPE_TYPE = x509.ObjectIdentifier(NETSCAPE_TYPE_OID)


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files.in_directory(tmp_path)


@pytest.mark.parametrize(
    ("extension", "missing"),
    [
        (ONLY_ENCIPHERMENT, "digitalSignature"),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE]), "clientAuth"),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), "clientAuth"),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), ""),
        (x509.UnrecognizedExtension(NETSCAPE_TYPE, bytes.fromhex("03020640")), "nsCertType"),
        (x509.UnrecognizedExtension(NETSCAPE_TYPE, bytes.fromhex("030206c0")), ""),
    ],
)
def test_usage_is_reported_if_and_only_if_the_handshake_fails(
    files: Files, extension: x509.ExtensionType, missing: str
) -> None:
    identity = files.authority.issue_with("peer", extension)
    cert, key = map(str, identity.write(files.directory, "outgoing"))
    settings = files.settings(
        trusted_ca_file=str(files.ca), client_cert_file=cert, client_key_file=key
    )
    problem = peer_tls_problem(settings)
    if missing:
        assert cert in problem and missing in problem
        with pytest.raises(ssl.SSLError):
            handshake(settings.server_context(), files.client(identity))
    else:
        assert not problem
        handshake(settings.server_context(), files.client(identity))


def test_usage_is_ignored_if_the_certificate_is_not_verified_as_a_client(files: Files) -> None:
    files.authority.issue_with("peer", ONLY_ENCIPHERMENT).write(files.directory, "server")
    outgoing, _ = files.authority.issue("peer").write(files.directory, "outgoing")
    assert peer_tls_problem(files.settings(client_cert_auth=True))
    assert not peer_tls_problem(files.settings())
    for is_self_signed in (False, True):
        separate = files.settings(
            client_cert_auth=True, client_cert_file=str(outgoing), is_self_signed=is_self_signed
        )
        assert not peer_tls_problem(separate)


def test_issuers_and_names_are_not_checked(files: Files) -> None:
    files.ca.write_bytes(Authority("next authority").certificate)
    assert not peer_tls_problem(files.settings(trusted_ca_file=str(files.ca), allowed_cns=("x",)))


@pytest.mark.parametrize(
    ("setting", "flag"),
    [
        ({"client_cert_auth": True}, "--peer-client-cert-auth"),
        ({"trusted_ca_file": "ca.crt"}, "--peer-trusted-ca-file"),
        ({"allowed_cns": ("m",)}, "--peer-cert-allowed-cn"),
        ({"allowed_hostnames": ("m",)}, "--peer-cert-allowed-hostname"),
    ],
)
def test_verification_of_a_generated_certificate_is_reported_with_its_flag(
    files: Files, setting: dict[str, object], flag: str
) -> None:
    assert not peer_tls_problem(files.settings(is_self_signed=True))
    assert flag in peer_tls_problem(files.settings(is_self_signed=True, **setting))
