"""Cipher suites and versions reach the handshake (spec/config.md §2.3, §4)."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from kvserver.tls import ServerTls, client_context
from kvserver.tls.ciphers import CIPHER_SUITES, TLS12_SUITES, openssl_ciphers
from tests.tls.handshakes import Files, Warnings, handshake


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    return Files.in_directory(Path(tmp_path_factory.mktemp("tls")))


def test_every_supported_cipher_suite_is_known_to_openssl() -> None:
    for name, known in TLS12_SUITES.items():
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_ciphers(openssl_ciphers([name]))
        assert known in {cipher["name"] for cipher in context.get_ciphers()}, name
    assert not any("RC4" in name or "3DES" in name for name in CIPHER_SUITES)


def test_configured_cipher_suite_is_used(files: Files) -> None:
    configured = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
    tls = ServerTls(files.settings(cipher_suites=(configured,)), Warnings([]))
    server_side, _ = handshake(tls.context(), files.client())
    assert server_side.cipher()[0] == "ECDHE-ECDSA-AES128-GCM-SHA256"  # type: ignore[index]
    client = files.client()
    client.set_ciphers("ECDHE-ECDSA-AES256-GCM-SHA384")
    with pytest.raises(ssl.SSLError):
        handshake(tls.context(), client)
    # Those of TLS 1.3 are always on.
    server_side, _ = handshake(tls.context(), files.client(version=ssl.TLSVersion.TLSv1_3))
    assert server_side.version() == "TLSv1.3"


@pytest.mark.parametrize(
    ("version_min", "version_max", "accepted"),
    [
        ("TLS1.2", "", ("TLSv1.2", "TLSv1.3")),
        ("", "", ("TLSv1.2", "TLSv1.3")),
        ("TLS1.3", "", ("TLSv1.3",)),
        ("TLS1.2", "TLS1.2", ("TLSv1.2",)),
    ],
)
def test_only_tls_versions_between_min_and_max_are_accepted(
    files: Files, version_min: str, version_max: str, accepted: tuple[str, ...]
) -> None:
    """See spec/config.md case 29."""
    tls = ServerTls(files.settings(version_min=version_min, version_max=version_max), Warnings([]))
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        name = version.name.replace("_", ".")
        if name in accepted:
            assert handshake(tls.context(), files.client(version=version))[0].version() == name
        else:
            with pytest.raises(ssl.SSLError):
                handshake(tls.context(), files.client(version=version))


def test_handshake_failures_have_the_error_texts_of_go(files: Files, tmp_path: Path) -> None:
    """The texts are from the log of etcd 3.5.36 (spec/config.md §5 rule 3)."""
    tls = ServerTls(files.settings(trusted_ca_file=str(files.ca)), Warnings([]))
    other_ca = Files.in_directory(tmp_path)
    for client, text in (
        (files.client(), "tls: client didn't provide a certificate"),
        (
            files.client(other_ca.authority.issue("x")),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority",
        ),
    ):
        with pytest.raises(ssl.SSLError) as caught:
            handshake(tls.context(), client)
        assert ServerTls.explain(caught.value) == text
    assert ServerTls.explain(TimeoutError()) == "i/o timeout"
    assert ServerTls.explain(ConnectionResetError()) == "EOF"


@pytest.mark.integration
def test_certificates_without_key_identifiers_are_accepted() -> None:
    """Go accepts them too; Python's default contexts reject them from 3.13 on."""
    assert not client_context().verify_flags & ssl.VERIFY_X509_STRICT
