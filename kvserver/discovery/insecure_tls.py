"""Implements the options that skip TLS verification, such as
`--discovery-insecure-skip-tls-verify`.

gRPC's client always verifies certificates. As a workaround, this module fetches the servers'
certificates, so that the client can trust them. An expired certificate is still rejected."""

from __future__ import annotations

import ssl
from collections.abc import Iterable

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.client import Endpoint
from kvserver.client.config import ExpectedNames
from kvserver.client.tls import connect_tls
from kvserver.errors import FatalError


def fetch_certificates_to_trust(
    endpoints: Iterable[Endpoint], seconds: float
) -> tuple[bytes, ExpectedNames]:
    """Fetch the endpoints' certificates without verifying them. Return the certificates as PEM, and
    a name from each certificate that doesn't list its endpoint's host, for the client to expect
    instead. `seconds` is the timeout for each endpoint.

    Raises `FatalError` if no endpoint responds."""
    certificates = ""
    expected_names = []
    failure: Exception | None = None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    for endpoint in endpoints:
        try:
            with connect_tls(context, endpoint, endpoint.host, seconds) as tls:
                pem = ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True) or b"")
        except OSError as error:
            failure = error
            continue
        certificates += pem
        names = _host_names(pem)
        if names and endpoint.host.removesuffix(".") not in names:
            expected_names.append((endpoint, names[0]))
    if not certificates:
        raise FatalError(f"discovery failed: cannot get a certificate from any endpoint: {failure}")
    return certificates.encode(), tuple(expected_names)


def _host_names(pem: str) -> list[str]:
    """Return names for which the certificate is valid. A wildcard among the alternative names is
    replaced by a matching name: `*.example.com` becomes `any.example.com`."""
    certificate = x509.load_pem_x509_certificate(pem.encode())
    try:
        alt_names = certificate.extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        ).value
    except x509.ExtensionNotFound:
        names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return [str(name.value) for name in names]
    hosts = [
        *alt_names.get_values_for_type(x509.DNSName),
        *alt_names.get_values_for_type(x509.IPAddress),
    ]
    return sorted({str(host).replace("*", "any", 1) for host in hosts})
