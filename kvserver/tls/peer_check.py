"""Finds peer TLS settings that work between etcd members, but not between Keydeck members.

A mixed cluster hides them, because Keydeck's connections to etcd still work. Writes would stop only
when the last etcd member leaves. Issuers and names aren't checked: they depend on the other
members' settings, for example during a change of CAs (spec/config.md §5 rule 12)."""

from __future__ import annotations

import warnings

from kvserver.tls.settings import TlsSettings, read_file

NETSCAPE_TYPE_OID = "2.16.840.1.113730.1.1"
NETSCAPE_CLIENT_BIT = 0x80


def peer_tls_problem(settings: TlsSettings) -> str:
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
