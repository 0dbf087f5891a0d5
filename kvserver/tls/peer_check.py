"""Finds peer TLS settings that work between etcd members, but not between Keydeck members.

A mixed cluster hides most of them, because Keydeck's connections to etcd still work. Writes would
stop only when the last etcd member leaves. It isn't checked whether issuers and names are trusted:
that depends on the other members' settings, for example during a change of CAs (spec/config.md §5
rule 12)."""

from __future__ import annotations

import ssl
import warnings
from contextlib import suppress

from kvserver.tls.settings import TlsSettings, read_file

NETSCAPE_TYPE_OID = "2.16.840.1.113730.1.1"
NETSCAPE_CLIENT_BIT = 0x80
SELF_SIGNED_CODE = 18
"""OpenSSL's X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT."""


def peer_tls_problem(settings: TlsSettings, *, listens_with_tls: bool = True) -> str:
    """Return why Keydeck members with these settings would reject each other, or ""."""
    if settings.is_self_signed and (flags := _unsatisfiable_flags(settings)):
        return (
            "Keydeck members would reject each other, because a certificate of --peer-auto-tls "
            f"can't be verified. Remove {' and '.join(flags)}, which etcd ignores with "
            "--peer-auto-tls, or use certificates of a CA"
        )
    path, _ = settings.client_pair
    if path and settings.demands_certificates and (usage := _missing_usage(path)):
        return (
            f"Keydeck members would reject the peer certificate {path!r}. Replace it with a "
            f"certificate that has {usage}"
        )
    verified_pairs = []
    if listens_with_tls and not settings.is_self_signed:
        verified_pairs.append((settings.cert_file, settings.key_file))
    if settings.demands_certificates:
        verified_pairs.append(settings.client_pair)
    for path, key_path in verified_pairs:
        if path and _is_mistaken_for_self_signed(path, key_path, settings.trusted_ca_file):
            return (
                f"Keydeck members would reject the peer certificate {path!r} as self-signed, "
                "because it has the same subject as its CA. On every member, replace such a "
                "certificate with one that has another subject"
            )
    return ""


def _unsatisfiable_flags(settings: TlsSettings) -> list[str]:
    """Return the flags that ask to verify a generated certificate."""
    connects_with_it = not settings.client_cert_file
    flags = {
        "--peer-client-cert-auth": connects_with_it and settings.client_cert_auth,
        "--peer-trusted-ca-file": connects_with_it and settings.trusted_ca_file,
        "--peer-cert-allowed-cn": settings.allowed_cns,
        "--peer-cert-allowed-hostname": settings.allowed_hostnames,
    }
    return [flag for flag, is_set in flags.items() if is_set]


def _missing_usage(path: str) -> str:
    """Return the usage that OpenSSL requires of a client and that this certificate lacks, or ""."""
    from cryptography import x509  # slow to import, and most members start without TLS

    try:
        with warnings.catch_warnings(action="ignore"):
            extensions = x509.load_pem_x509_certificate(read_file(path)).extensions
    except (
        ValueError,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        return ""  # OpenSSL accepts some files that this parser rejects
    for extension in extensions:
        usage = extension.value
        if isinstance(usage, x509.KeyUsage):
            if not (usage.digital_signature or usage.key_agreement):
                return "the key usage digitalSignature"
        elif isinstance(usage, x509.ExtendedKeyUsage):
            if x509.OID_CLIENT_AUTH not in usage:
                return "the extended key usage clientAuth"
        elif extension.oid.dotted_string == NETSCAPE_TYPE_OID:
            bits = int.from_bytes(usage.value[3:4])  # after the header of a DER bit string
            if not bits & NETSCAPE_CLIENT_BIT:
                return "the nsCertType client"
    return ""


def _is_mistaken_for_self_signed(path: str, key_path: str, ca_path: str) -> bool:
    """Whether OpenSSL rejects this certificate as self-signed, although another key signed it."""
    if not _is_named_like_its_ca(path):
        return False
    # Try a handshake, because such a certificate can still work: for example if it has both key
    # identifiers, or is itself in the CA file.
    settings = TlsSettings(path, key_path, trusted_ca_file=ca_path)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = settings.server_context().wrap_bio(to_server, to_client, server_side=True)
    client = settings.client_context().wrap_bio(to_client, to_server, server_hostname="any")
    try:
        for side in (client, server, client):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        return getattr(error, "verify_code", 0) == SELF_SIGNED_CODE
    return False


def _is_named_like_its_ca(path: str) -> bool:
    """Whether a certificate is its own issuer by name, although another key has signed it."""
    from cryptography import exceptions, x509  # slow to import

    try:
        with warnings.catch_warnings(action="ignore"):
            certificate = x509.load_pem_x509_certificate(read_file(path))
            subject = certificate.subject
            issuer = certificate.issuer
            if subject.public_bytes() != issuer.public_bytes():
                # OpenSSL ignores the case and the encoding of names.
                return subject.rfc4514_string().lower() == issuer.rfc4514_string().lower()
            certificate.verify_directly_issued_by(certificate)
    except exceptions.InvalidSignature:
        return True
    except (ValueError, TypeError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm):
        pass  # another key type, or a file that this parser rejects
    return False
