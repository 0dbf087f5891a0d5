"""Implements the options that skip TLS verification, such as
`--discovery-insecure-skip-tls-verify`.

gRPC's client always verifies certificates. As a workaround, this module fetches the servers'
certificates, so that the client can trust them. An expired certificate is still rejected."""

from __future__ import annotations

import ssl
from collections import Counter
from collections.abc import Iterable

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.client import Endpoint
from kvserver.client.tls import connect_tls
from kvserver.errors import FatalError


def fetch_certificates_to_trust(
    endpoints: Iterable[Endpoint], seconds: float
) -> tuple[bytes, str | None]:
    """Fetch the endpoints' certificates without verifying them. Return the certificates as PEM, and
    the server name that the client should expect in them.

    The client accepts only one name for all endpoints, so the name in the most certificates is
    chosen. The name is None if expecting each endpoint's own host matches at least as many
    certificates. `seconds` is the timeout for each endpoint.

    Raises `FatalError` if no endpoint responds."""
    certificates = ""
    matches_by_name: Counter[str | None] = Counter({None: 0})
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
        matches_by_name.update(names)
        if endpoint.host.removesuffix(".") in names:
            matches_by_name[None] += 1
    if not certificates:
        raise FatalError(f"discovery failed: cannot get a certificate from any endpoint: {failure}")
    server_name, _ = matches_by_name.most_common(1)[0]
    return certificates.encode(), server_name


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
