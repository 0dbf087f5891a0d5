"""Reloading of changed TLS files (spec/config.md §5 rule 1, cases 21, 22)."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from cryptography import x509

from kvserver.tls import ClientTls, ServerTls, TlsSettings
from kvserver.tls.reloading import Reloading
from kvserver.tls.settings import TlsError
from tests.tls.handshakes import Files, Warnings, admitted, handshake


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files.in_directory(tmp_path)


async def shown_serial(tls: ServerTls, client: ssl.SSLContext) -> int:
    client_side = await admitted(tls, client)
    der = client_side.getpeercert(binary_form=True)
    assert der is not None
    return x509.load_der_x509_certificate(der).serial_number


async def test_next_handshake_uses_the_new_certificate(files: Files) -> None:
    """See spec/config.md case 21."""
    warnings = Warnings([])
    tls = ServerTls(files.settings(), warnings)
    client = files.client()
    first = await shown_serial(tls, client)
    renewed = files.authority.issue("server", "127.0.0.1")
    renewed.write(files.directory, "server")
    assert await shown_serial(tls, client) == renewed.serial != first
    assert warnings.lines == []


@pytest.mark.integration
async def test_previous_certificate_stays_in_use_if_the_new_files_are_invalid(files: Files) -> None:
    warnings = Warnings([])
    tls = ServerTls(files.settings(), warnings)
    client = files.client()
    first = await shown_serial(tls, client)
    renewed = files.authority.issue("server", "127.0.0.1")
    files.cert.write_bytes(renewed.certificate)  # the key is still the old one's
    assert await shown_serial(tls, client) == first
    assert await shown_serial(tls, client) == first
    assert len(warnings.lines) == 1, "told once per change, not once per connection"
    assert "private key does not match public key" in warnings.lines[0]
    files.key.write_bytes(renewed.key)
    assert await shown_serial(tls, client) == renewed.serial
    files.cert.unlink()
    assert await shown_serial(tls, client) == renewed.serial
    assert "no such file or directory" in warnings.lines[-1]


@pytest.mark.integration
async def test_next_handshake_uses_the_replaced_ca_certificate(
    files: Files, tmp_path: Path
) -> None:
    (tmp_path / "other").mkdir()
    other = Files.in_directory(tmp_path / "other")
    tls = ServerTls(files.settings(trusted_ca_file=str(files.ca)), Warnings([]))
    old_ca_client = files.client(files.authority.issue("alice"))
    new_ca_client = files.client(other.authority.issue("bob"))
    await admitted(tls, old_ca_client)
    with pytest.raises(ssl.SSLCertVerificationError):
        await admitted(tls, new_ca_client)
    files.ca.write_bytes(other.authority.certificate)
    await admitted(tls, new_ca_client)
    with pytest.raises(ssl.SSLCertVerificationError):
        await admitted(tls, old_ca_client)


def test_certificate_for_outgoing_connections_is_reloaded(files: Files) -> None:
    server = ServerTls(files.settings(trusted_ca_file=str(files.ca)), Warnings([]))
    member = files.authority.issue("member")
    cert, key = member.write(files.directory, "member")
    client_tls = ClientTls(
        files.settings(
            client_cert_file=str(cert), client_key_file=str(key), trusted_ca_file=str(files.ca)
        ),
        Warnings([]),
    )

    def name_seen() -> str:
        server_side, _ = handshake(server.context(), client_tls.context())
        subject = (server_side.getpeercert() or {})["subject"]
        return str(dict(pair for relative in subject for pair in relative)["commonName"])

    assert name_seen() == "member"
    files.authority.issue("renewed").write(files.directory, "member")
    assert name_seen() == "renewed"


def test_unusable_tls_file_fails_at_startup(files: Files, tmp_path: Path) -> None:
    (tmp_path / "garbage").write_bytes(b"garbage")
    garbage, missing = str(tmp_path / "garbage"), str(tmp_path / "missing")
    other = files.authority.issue("other").write(tmp_path, "other")[1]
    for more, text in (
        ({"cert_file": ""}, "KeyFile and CertFile must both be present[key: "),
        ({"cert_file": missing}, f"open {missing}: no such file or directory"),
        ({"cert_file": garbage}, "tls: failed to find any PEM data in certificate input"),
        ({"key_file": garbage}, "tls: failed to find any PEM data in key input"),
        ({"key_file": str(tmp_path / "other.crt")}, "found a certificate rather than a key"),
        ({"key_file": str(other)}, "tls: private key does not match public key"),
        ({"trusted_ca_file": missing}, f"open {missing}: no such file or directory"),
        ({"trusted_ca_file": garbage}, "cannot use the CA file"),
        ({"crl_file": missing}, f"open {missing}: no such file or directory"),
        ({"crl_file": garbage}, "cannot use the CRL file"),
        ({"client_cert_file": missing}, "must both be present or both absent: key: , cert: "),
        (
            {"client_cert_file": missing, "client_key_file": garbage},
            f"open {missing}: no such file or directory",
        ),
    ):
        changed = {"cert_file": str(files.cert), "key_file": str(files.key), **more}
        with pytest.raises(TlsError) as caught:
            ServerTls(type(files.settings())(**changed), Warnings([]))  # type: ignore[arg-type]
        assert text in str(caught.value)


def test_system_cas_are_loaded_at_the_first_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loaded: list[object] = []
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda context: loaded.append(context))
    client_tls = ClientTls(TlsSettings(), print)
    assert not loaded
    assert [client_tls.context()] == loaded


async def test_ca_file_with_a_non_ascii_comment_is_used(files: Files) -> None:
    files.ca.write_bytes("# München\n".encode() + files.authority.certificate)
    tls = ServerTls(files.settings(trusted_ca_file=str(files.ca)), Warnings([]))
    await admitted(tls, files.client(files.authority.issue("alice")))


def test_previous_value_stays_in_use_after_an_unexpected_error(tmp_path: Path) -> None:
    path, warnings = tmp_path / "number", Warnings([])
    path.write_text("1")
    number = Reloading([str(path)], lambda: int(path.read_text()), warnings)
    path.write_text("one")
    assert (number.value(), len(warnings.lines)) == (1, 1)
