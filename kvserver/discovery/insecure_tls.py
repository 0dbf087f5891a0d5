"""Implements `--discovery-insecure-skip-tls-verify`. gRPC's client can't disable verification, so
discovery fetches the server's certificate and trusts it."""

from __future__ import annotations

import ssl
from collections.abc import Iterable

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.client import Endpoint
from kvserver.errors import FatalError


def disable_verification(endpoints: Iterable[Endpoint], seconds: float) -> tuple[bytes, str]:
    """Fetch the endpoints' certificates. Return them as PEM, with the server name of the first one.
    Raises `FatalError` if no endpoint responds."""
    certificates: list[str] = []
    failure: Exception | None = None
    for endpoint in endpoints:
        try:
            address = (endpoint.host, endpoint.port)
            certificates.append(ssl.get_server_certificate(address, timeout=seconds))
        except OSError as error:
            failure = error
    if not certificates:
        raise FatalError(f"discovery failed: no endpoint shows a certificate: {failure}")
    return "".join(certificates).encode(), _name(certificates[0])


def _name(pem: str) -> str:
    certificate = x509.load_pem_x509_certificate(pem.encode())
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return str(names[0].value) if names else ""
    names_of_dns = found.value.get_values_for_type(x509.DNSName)
    if names_of_dns:
        return names_of_dns[0].replace("*", "any", 1)
    return str(found.value.get_values_for_type(x509.IPAddress)[0])
