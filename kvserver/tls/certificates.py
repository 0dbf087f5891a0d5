"""Checks the other side's certificates after a TLS handshake (spec/config.md §5 rules 5-7).

The checks are whether the name is allowed, and whether a certificate revocation list (CRL) contains
a certificate of the chain.

A `Leaf` is the other side's own certificate, as the dictionary that `SSLObject.getpeercert()`
returns. The certificates of a chain are DER bytes. `cryptography` is imported on demand, because
the import is slow and most members start without TLS."""

from __future__ import annotations

import ipaddress
import ssl
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from kvserver.tls.settings import TlsError, read_file
from kvserver.transport.remote import common_name_of
from kvserver.transport.tls import TlsRefused

Leaf = Mapping[str, Any]
_PEM_CRL = b"-----BEGIN X509 CRL"


def common_name(leaf: Leaf) -> str:
    return common_name_of(leaf) or ""


def dns_names(leaf: Leaf) -> list[str]:
    return [str(value) for kind, value in leaf.get("subjectAltName", ()) if kind == "DNS"]


def addresses(leaf: Leaf) -> list[str]:
    return [str(value) for kind, value in leaf.get("subjectAltName", ()) if kind == "IP Address"]


def is_valid_for(leaf: Leaf, host: str) -> bool:
    """Whether the certificate `leaf` is valid for `host`, a DNS name or an IP address. The
    certificate's common name is ignored."""
    host_address = parse_address(host)
    if host_address is not None:
        return any(parse_address(address) == host_address for address in addresses(leaf))
    name = host.lower().rstrip(".")
    return any(_covers(pattern.lower().rstrip("."), name) for pattern in dns_names(leaf))


def _covers(pattern: str, name: str) -> bool:
    """Whether a certificate's DNS name `pattern` matches `name`; `*` covers one leading label."""
    if not pattern.startswith("*."):
        return pattern == name
    first, _, rest = name.partition(".")
    return bool(first) and rest == pattern[2:]


def parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, ignoring zone and brackets. IPv4-mapped addresses become IPv4. Return
    None if `text` isn't an IP address."""
    try:
        address = ipaddress.ip_address(text.strip("[]").partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address


def presented_serials(tls: ssl.SSLObject) -> list[int]:
    """Return the serial numbers of the peer's certificate chain, leaf first. Raises `TlsRefused`
    for a certificate that can't be parsed."""
    return [_serial(der) for der in _presented_chain(tls)]


def _serial(der: bytes) -> int:
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.utils import CryptographyDeprecationWarning

    try:
        # Suppress the warning about an invalid serial number, because the number is checked below.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", CryptographyDeprecationWarning)
            number = x509.load_der_x509_certificate(der).serial_number
    except (ValueError, TypeError, x509.InvalidVersion, UnsupportedAlgorithm) as error:
        raise TlsRefused(f"x509: malformed certificate: {error}") from None
    if number < 0:  # Go refuses it as well
        raise TlsRefused("x509: malformed certificate: negative serial number")
    return number


def _presented_chain(tls: ssl.SSLObject) -> list[bytes]:
    """Return the certificate chain that the peer has sent, in DER, leaf first."""
    public_getter = getattr(tls, "get_unverified_chain", None)  # from Python 3.13 on
    if public_getter is not None:
        return list(public_getter() or ())
    private_getter = getattr(getattr(tls, "_sslobj", None), "get_unverified_chain", None)
    chain = private_getter() if private_getter is not None else None
    if chain is not None:
        return [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in chain]
    leaf = tls.getpeercert(binary_form=True)
    return [leaf] if leaf else []


def serial_text(serial: int) -> str:
    """Format a serial number like etcd: in whole bytes, keeping a leading zero."""
    return serial.to_bytes((serial.bit_length() + 7) // 8).hex()


def revoked_serials(path: str) -> frozenset[int]:
    """Return the serial numbers of the revoked certificates in a CRL file. The file may contain
    several lists in PEM format, or one list in DER format. Raises `TlsError` if it is unreadable or
    invalid."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    data = read_file(path)
    try:
        lists = [x509.load_pem_x509_crl(_PEM_CRL + rest) for rest in data.split(_PEM_CRL)[1:]]
        lists = lists or [x509.load_der_x509_crl(data)]
        return frozenset(revoked.serial_number for crl in lists for revoked in crl)
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise TlsError(f"cannot use the CRL file {path!r}: {error}") from None


def refuse_revoked(tls: ssl.SSLObject, revoked: frozenset[int]) -> None:
    """Raise `TlsRefused` if a certificate in the peer's chain has a `revoked` serial number."""
    for serial in presented_serials(tls):
        if serial in revoked:
            raise TlsRefused(f"transport: certificate serial {serial_text(serial)} revoked")


def name_is_allowed(leaf: Leaf, names: Iterable[str], hosts: Iterable[str]) -> bool:
    """Whether the certificate `leaf` has a common name in `names`, or is valid for one of `hosts`.
    If both lists are empty, every certificate is allowed."""
    names = tuple(names)
    hosts = tuple(hosts)
    if not names and not hosts:
        return True
    return common_name(leaf) in names or any(is_valid_for(leaf, host) for host in hosts)
