"""Peer TLS settings with which Keydeck members reject each other (spec/config.md §5 rule 12)."""

from __future__ import annotations

import ssl
import time
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvserver.tls import TlsSettings
from kvserver.tls.peer_check import NETSCAPE_TYPE_OID, peer_tls_problem
from kvserver.tls.self_signed import self_signed_pair
from tests.support.access.certificates import ONLY_ENCIPHERMENT, Authority
from tests.tls.handshakes import Files, handshake

NETSCAPE_TYPE = x509.ObjectIdentifier(NETSCAPE_TYPE_OID)
SUBJECT_ID = x509.SubjectKeyIdentifier(b"subject")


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


def named_like_its_ca(
    files: Files, *extensions: x509.ExtensionType, key: Any = None
) -> tuple[str, str]:
    """Write a certificate with its CA's subject, and return the paths of it and its key."""
    identity = files.authority.issue_namesake(*extensions, key=key)
    cert_file, key_file = identity.write(files.directory, "namesake")
    return str(cert_file), str(key_file)


@pytest.mark.parametrize(
    ("variant", "works"),
    [
        ("as cfssl", False),
        ("only the authority's key identifier", False),
        ("both key identifiers", True),
        ("another key type", True),
        ("listed in the CA file", True),
    ],
)
def test_certificate_named_like_its_ca_is_reported_if_and_only_if_the_handshake_fails(
    files: Files, variant: str, works: bool
) -> None:
    ca = x509.load_pem_x509_certificate(files.authority.certificate)
    authority_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.public_key())
    extensions = {
        "only the authority's key identifier": [authority_id],
        "both key identifiers": [authority_id, SUBJECT_ID],
    }.get(variant, [SUBJECT_ID])
    other_key = Ed25519PrivateKey.generate() if variant == "another key type" else None
    cert, key = named_like_its_ca(files, *extensions, key=other_key)
    if variant == "listed in the CA file":
        files.ca.write_bytes(Path(cert).read_bytes())
    settings = TlsSettings(cert, key, trusted_ca_file=str(files.ca))
    problem = peer_tls_problem(settings)
    if works:
        assert not problem
        handshake(settings.server_context(), settings.client_context())
    else:
        assert cert in problem and "subject" in problem
        with pytest.raises(ssl.SSLError, match=r"self.signed"):
            handshake(settings.server_context(), settings.client_context())


def test_subject_that_differs_from_the_cas_only_in_spelling_is_reported(files: Files) -> None:
    cert, key = files.authority.issue_namesake(upper_case=True).write(files.directory, "namesake")
    settings = TlsSettings(str(cert), str(key), trusted_ca_file=str(files.ca))
    assert "same subject" in peer_tls_problem(settings)


@pytest.mark.integration
def test_certificate_named_like_its_ca_is_reported_only_where_it_is_verified(files: Files) -> None:
    cert, key = named_like_its_ca(files)
    assert cert in peer_tls_problem(TlsSettings(cert, key))
    assert not peer_tls_problem(TlsSettings(cert, key), listens_with_tls=False)
    outgoing = files.settings(client_cert_file=cert, client_key_file=key)
    assert not peer_tls_problem(outgoing)
    assert cert in peer_tls_problem(outgoing._replace(trusted_ca_file=str(files.ca)))


def test_self_signed_certificate_that_only_other_members_trust_is_accepted(files: Files) -> None:
    cert, key = self_signed_pair(
        str(files.directory / "own"), ["127.0.0.1"], 1, time.time(), is_for_clients_too=True
    )
    assert not peer_tls_problem(TlsSettings(cert, key, trusted_ca_file=str(files.ca)))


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
