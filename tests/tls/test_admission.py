"""Certificate checks after the handshake: names, revocation, address (spec/config.md §5)."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given
from hypothesis import strategies as st

from kvserver.tls import ClientTls, ServerTls
from kvserver.tls.certificates import is_valid_for, presented_serials, revoked_serials, serial_text
from kvserver.tls.origin import check_origin
from kvserver.tls.settings import TlsError
from kvserver.transport.tls import TlsRefused
from tests.support.access.certificates import Authority
from tests.tls.handshakes import Files, Warnings, admitted, handshake

SAMPLE = Authority().issue("sample", "127.0.0.1", "a.example.com")


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files.in_directory(tmp_path)


class FakeResolver:
    """A resolver with fixed tables that records its lookups."""

    def __init__(self, forward: dict[str, list[str]], backward: dict[str, list[str]]) -> None:
        self._forward, self._backward = forward, backward
        self.lookups: list[str] = []

    async def addresses_of(self, name: str) -> list[str]:
        self.lookups.append(name)
        if name == "silent":
            await asyncio.Event().wait()
        return self._forward.get(name, [])

    async def names_of(self, address: str) -> list[str]:
        self.lookups.append(address)
        return self._backward.get(address, [])


def server(files: Files, **more: object) -> ServerTls:
    return ServerTls(files.settings(trusted_ca_file=str(files.ca), **more), Warnings([]))


# -- allow-lists (rule 6)


@pytest.mark.integration
async def test_only_allowed_common_names_are_accepted(files: Files) -> None:
    tls = server(files, allowed_cns=("alice", "bob"))
    await admitted(tls, files.client(files.authority.issue("bob")))
    for name in ("mallory", "Bob", "alice.example.com", ""):
        with pytest.raises(TlsRefused, match="client certificate authentication failed"):
            await admitted(tls, files.client(files.authority.issue(name or " ")))


@pytest.mark.integration
async def test_only_allowed_hostnames_are_accepted(files: Files) -> None:
    tls = server(files, allowed_hostnames=("node.example.com", "10.1.2.3"))
    issue = files.authority.issue
    await admitted(tls, files.client(issue("x", "node.example.com")))
    await admitted(tls, files.client(issue("x", "*.example.com")))
    await admitted(tls, files.client(issue("x", "10.1.2.3", "other")))
    for identity in (
        issue("node.example.com"),  # the common name is no host name
        issue("x", "example.com"),
        issue("x", "*.com"),
        issue("x", "10.1.2.4"),
    ):
        with pytest.raises(TlsRefused):
            await admitted(tls, files.client(identity))


def test_allowed_certificate_names_are_also_checked_on_outgoing_connections(files: Files) -> None:
    _, client_side = handshake(ServerTls(files.settings(), Warnings([])).context(), files.client())
    trusted = {"trusted_ca_file": str(files.ca)}
    for more, is_allowed in (
        ({}, True),
        ({"allowed_cns": ("server",)}, True),
        ({"allowed_cns": ("somebody",)}, False),
        ({"allowed_hostnames": ("127.0.0.1",)}, True),
        ({"allowed_hostnames": ("elsewhere",)}, False),
    ):
        client_tls = ClientTls(files.settings(**trusted, **more), Warnings([]))
        assert client_tls.is_allowed(client_side) is is_allowed


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("a.example.com", "a.example.com", True),
        ("a.example.com", "A.Example.Com.", True),
        ("*.example.com", "a.example.com", True),
        ("*.example.com", "a.b.example.com", False),
        ("*.example.com", "example.com", False),
        ("*.example.com", ".example.com", False),
        ("a*.example.com", "ab.example.com", False),
        ("a.*.com", "a.example.com", False),
        ("*", "example", False),
    ],
)
def test_wildcard_in_a_certificate_name_matches_exactly_one_dns_label(
    pattern: str, name: str, matches: bool
) -> None:
    assert is_valid_for({"subjectAltName": [("DNS", pattern)]}, name) is matches


@pytest.mark.integration
@given(st.text(max_size=20), st.text(max_size=20))
def test_hostname_check_does_not_raise_on_invalid_names_in_a_certificate(
    pattern: str, host: str
) -> None:
    leaf = {"subjectAltName": [("DNS", pattern), ("IP Address", pattern)]}
    assert is_valid_for(leaf, host) in (True, False)


# -- revocation (rule 7)


def test_crl_file_with_several_lists_is_read_completely_or_rejected(tmp_path: Path) -> None:
    revoked = [(ca, ca.issue("alice")) for ca in (Authority(), Authority())]
    crl = tmp_path / "crl"
    crl.write_bytes(b"".join(ca.revoke(user).public_bytes(Encoding.PEM) for ca, user in revoked))
    assert revoked_serials(str(crl)) == {user.serial for _, user in revoked}
    crl.write_bytes(crl.read_bytes()[:-50])
    with pytest.raises(TlsError):
        revoked_serials(str(crl))


def test_revoked_certificate_is_refused_on_outgoing_connections(files: Files) -> None:
    peer, crl = files.authority.issue("server", "127.0.0.1"), files.directory / "crl"
    peer.write(files.directory, "server")
    _, client_side = handshake(ServerTls(files.settings(), Warnings([])).context(), files.client())
    crl.write_bytes(files.authority.revoke(SAMPLE).public_bytes(Encoding.DER))
    tls = ClientTls(files.settings(trusted_ca_file=str(files.ca), crl_file=str(crl)), Warnings([]))
    assert tls.is_allowed(client_side)
    crl.write_bytes(files.authority.revoke(peer).public_bytes(Encoding.PEM))
    assert not tls.is_allowed(client_side)


@pytest.mark.integration
@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
async def test_revoked_certificates_are_refused_and_the_revocation_list_is_reloaded(
    files: Files, encoding: Encoding
) -> None:
    """See spec/config.md case 22."""
    alice, bob = files.authority.issue("alice"), files.authority.issue("bob")
    crl = files.directory / "crl"
    crl.write_bytes(files.authority.revoke(alice).public_bytes(encoding))
    tls = server(files, crl_file=str(crl))
    with pytest.raises(TlsRefused, match=f"certificate serial {serial_text(alice.serial)} revoked"):
        await admitted(tls, files.client(alice))
    await admitted(tls, files.client(bob))
    crl.write_bytes(files.authority.revoke(bob).public_bytes(encoding))
    with pytest.raises(TlsRefused, match=f"certificate serial {serial_text(bob.serial)} revoked"):
        await admitted(tls, files.client(bob))
    await admitted(tls, files.client(alice))


async def test_previous_revocation_list_stays_in_use_if_the_new_one_is_invalid(
    files: Files,
) -> None:
    alice = files.authority.issue("alice")
    crl = files.directory / "crl"
    crl.write_bytes(files.authority.revoke(alice).public_bytes(Encoding.PEM))
    warnings = Warnings([])
    settings = files.settings(trusted_ca_file=str(files.ca), crl_file=str(crl))
    tls = ServerTls(settings, warnings)
    crl.write_bytes(b"half a li")
    with pytest.raises(TlsRefused, match="revoked"):
        await admitted(tls, files.client(alice))
    assert "cannot use the CRL file" in warnings.lines[0]


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_certificates_issued_by_a_revoked_intermediate_ca_are_rejected(
    files: Files, version: ssl.TLSVersion
) -> None:
    intermediate = files.authority.subordinate("between")
    leaf = intermediate.issue("leaf")
    with_chain = type(leaf)(leaf.certificate + intermediate.certificate, leaf.key)
    client = files.client(with_chain, version)
    crl = files.directory / "crl"
    crl.write_bytes(files.authority.revoke().public_bytes(Encoding.PEM))
    tls = server(files, crl_file=str(crl))
    server_side, _ = handshake(tls.context(), client)
    assert presented_serials(server_side) == [leaf.serial, intermediate.identity.serial]
    await admitted(tls, client)
    crl.write_bytes(files.authority.revoke(intermediate.identity).public_bytes(Encoding.PEM))
    with pytest.raises(
        TlsRefused, match=f"certificate serial {serial_text(intermediate.identity.serial)} revoked"
    ):
        await admitted(tls, client)


class Presenting:
    """A fake TLS session whose peer presented this chain."""

    def __init__(self, *chain: bytes) -> None:
        self._chain = chain

    def get_unverified_chain(self) -> list[bytes]:
        return list(self._chain)


@pytest.mark.integration
@given(st.data())
def test_unparsable_certificates_are_rejected(data: st.DataObject) -> None:
    good = ssl.PEM_cert_to_DER_cert(SAMPLE.certificate.decode())
    at = data.draw(st.integers(0, len(good) - 1))
    broken = good[:at] + data.draw(st.binary(min_size=1, max_size=3)) + good[at + 1 :]
    try:
        presented_serials(Presenting(broken))  # type: ignore[arg-type]
    except TlsRefused as refusal:
        assert "malformed certificate" in str(refusal)


@pytest.mark.parametrize(
    ("serial", "text"), [(0x1A2B, "1a2b"), (0xE989E, "0e989e"), (1 << 158, "40" + "00" * 19)]
)
def test_serial_numbers_are_formatted_in_whole_bytes_like_in_etcd(serial: int, text: str) -> None:
    """See spec/config.md, CRL."""
    assert serial_text(serial) == text


def test_negative_serial_number_is_rejected() -> None:
    der = ssl.PEM_cert_to_DER_cert(SAMPLE.certificate.decode())
    at = der.index(SAMPLE.serial.to_bytes(SAMPLE.serial.bit_length() // 8 + 1))
    negative = der[:at] + b"\x80" + der[at + 1 :]  # a leading 0xff could be invalid DER
    with pytest.raises(TlsRefused, match="negative serial number"):
        presented_serials(Presenting(negative))  # type: ignore[arg-type]


@pytest.mark.integration
@given(st.binary(max_size=300))
def test_invalid_revocation_list_is_rejected(tmp_path_factory: Any, data: bytes) -> None:
    path = tmp_path_factory.getbasetemp() / "rubbish.crl"
    path.write_bytes(data)
    with pytest.raises(TlsError, match="cannot use the CRL file"):
        revoked_serials(str(path))


# -- origin (rule 5)


def leaf(*names: tuple[str, str]) -> dict[str, object]:
    return {"subjectAltName": list(names)}


async def test_peer_certificate_must_list_the_peers_ip_or_a_name_that_resolves_to_it() -> None:
    dns = FakeResolver({"m.example.com": ["10.0.0.9", "10.0.0.1"]}, {"10.0.0.2": ["w.a.org"]})
    for certificate in (
        leaf(),
        leaf(("IP Address", "10.0.0.1")),
        leaf(("IP Address", "::ffff:10.0.0.1")),
        leaf(("DNS", "nowhere"), ("DNS", "m.example.com")),
        leaf(("IP Address", "10.0.0.7"), ("DNS", "m.example.com")),
    ):
        await check_origin(certificate, "10.0.0.1", dns)
    await check_origin(leaf(("DNS", "*.a.org")), "10.0.0.2", dns)
    mapped = FakeResolver({"m": ["10.0.0.1"], "six": ["fe80::1"]}, {})
    await check_origin(leaf(("DNS", "m")), "::ffff:10.0.0.1", mapped)
    await check_origin(leaf(("DNS", "six")), "fe80::1%eth0", mapped)
    await check_origin(leaf(("DNS", "elsewhere")), "", dns)  # a Unix socket has no address
    assert dns.lookups == ["nowhere", "m.example.com", "m.example.com", "10.0.0.2"]


async def test_wildcard_matches_several_labels_in_the_reverse_lookup_of_a_peer() -> None:
    dns = FakeResolver({}, {"10.0.0.1": ["pod.m0.ns.svc."]})
    await check_origin(leaf(("DNS", "*.ns.svc")), "10.0.0.1", dns)
    await check_origin(leaf(("DNS", "pod.m0.ns.svc")), "10.0.0.1", dns)
    for name in ("*.s.svc", "*.pod.m0.ns.svc", "*.m0.ns", "*.", "m0.ns.svc"):
        with pytest.raises(TlsRefused):
            await check_origin(leaf(("DNS", name)), "10.0.0.1", dns)


@pytest.mark.parametrize("name", ["m", "*.a.org"])
async def test_peer_certificate_is_accepted_while_another_of_its_names_hangs(name: str) -> None:
    dns = FakeResolver({"m": ["10.0.0.1"]}, {"10.0.0.1": ["w.a.org"]})
    async with asyncio.timeout(10):
        await check_origin(leaf(("DNS", "silent"), ("DNS", name)), "10.0.0.1", dns)


async def test_peer_certificate_is_rejected_if_it_does_not_list_the_source_address() -> None:
    dns = FakeResolver({"m.example.com": ["10.0.0.9"]}, {"10.0.0.1": ["a.b.org"]})
    for certificate, text in (
        (
            leaf(("IP Address", "10.0.0.9")),
            "x509: certificate is valid for 10.0.0.9, not 10.0.0.1",
        ),
        (
            leaf(("DNS", "m.example.com"), ("DNS", "*.c.org")),
            'tls: "10.0.0.1" does not match any of DNSNames ["m.example.com" "*.c.org"]',
        ),
    ):
        with pytest.raises(TlsRefused) as refusal:
            await check_origin(certificate, "10.0.0.1", dns)
        assert str(refusal.value) == text


async def test_address_in_a_client_certificate_is_checked_only_for_peers(files: Files) -> None:
    settings = files.settings(trusted_ca_file=str(files.ca))
    client = files.client(files.authority.issue("m", "10.9.9.9"))
    await admitted(ServerTls(settings, Warnings([])), client)
    with pytest.raises(TlsRefused, match=r"valid for 10\.9\.9\.9, not 127\.0\.0\.1"):
        await admitted(ServerTls(settings, Warnings([]), checks_origin=True), client)
