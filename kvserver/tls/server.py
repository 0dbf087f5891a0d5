"""Provides TLS for incoming connections on a member's ports. Used only on the event loop.

Handshake errors are translated from OpenSSL's messages to Go's, so that the log matches etcd's."""

from __future__ import annotations

import ssl
from collections.abc import Sequence

from kvserver.platform.resolver import Resolver, SystemResolver
from kvserver.tls.certificates import (
    name_is_allowed,
    refuse_revoked,
    revoked_serials,
)
from kvserver.tls.expiry import certificate_ends
from kvserver.tls.origin import check_origin
from kvserver.tls.reloading import Reloading
from kvserver.tls.settings import TlsSettings, Warn
from kvserver.transport.server import ALPN_PROTOCOLS
from kvserver.transport.tls import TlsRefused

NOT_ALLOWED = "client certificate authentication failed"

_GO_HANDSHAKE_MESSAGES = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "tls: client didn't provide a certificate",
    "HTTP_REQUEST": "tls: first record does not look like a TLS handshake",
    "WRONG_VERSION_NUMBER": "tls: first record does not look like a TLS handshake",
    "UNSUPPORTED_PROTOCOL": "tls: client offered only unsupported versions",
    "NO_SHARED_CIPHER": "tls: no cipher suite supported by both client and server",
    "NO_SUITABLE_SIGNATURE_ALGORITHM": (
        "tls: peer doesn't support any of the certificate's signature algorithms"
    ),
}
_GO_VERIFY_MESSAGES = {
    7: "certificate signed by unknown authority",
    10: "certificate has expired or is not yet valid",
    9: "certificate has expired or is not yet valid",
    18: "certificate signed by unknown authority",
    19: "certificate signed by unknown authority",
    20: "certificate signed by unknown authority",
    21: "certificate signed by unknown authority",
    26: "certificate specifies an incompatible key usage",
}
"""Go's messages for certificate verification errors, by OpenSSL's X509_V_ERR number."""
_ALERT = "_ALERT_"


class ServerTls:
    """A listener's TLS context and certificate checks; implements `transport.TlsSource`."""

    def __init__(
        self,
        settings: TlsSettings,
        warn: Warn,
        *,
        checks_origin: bool = False,
        resolver: Resolver | None = None,
        protocols: Sequence[str] = ALPN_PROTOCOLS,
    ) -> None:
        """Load the certificate files. Raises `TlsError` if they are invalid. With `checks_origin`,
        the IP address of a connecting member must match that member's certificate."""
        settings.require_pair()
        files = (
            settings.cert_file,
            settings.key_file,
            settings.trusted_ca_file,
            settings.client_cert_file,
            settings.client_key_file,
        )
        self._settings = settings
        self._context_and_expiry = Reloading(
            files, lambda: (settings.server_context(protocols), certificate_ends(settings)), warn
        )
        crl = settings.crl_file
        self._revoked = Reloading((crl,), lambda: revoked_serials(crl), warn) if crl else None
        self._resolver = resolver or SystemResolver()
        self._checks_origin = checks_origin and settings.demands_certificates

    def context(self) -> ssl.SSLContext:
        context, _ = self._context_and_expiry.value()
        return context

    def certificate_ends(self) -> dict[str, float]:
        """Return the Unix time at which each certificate in use expires, by flag name. If the files
        have changed but are invalid, the previous certificates are still in use."""
        _, ends = self._context_and_expiry.value()
        return ends

    async def check(self, tls: ssl.SSLObject, remote: str) -> None:
        """Raise `TlsRefused` if the client's certificate is revoked, has no allowed name or, with
        `checks_origin`, doesn't match the IP address `remote`."""
        leaf = tls.getpeercert()
        if not leaf:
            return
        settings = self._settings
        if not name_is_allowed(leaf, settings.allowed_cns, settings.allowed_hostnames):
            raise TlsRefused(NOT_ALLOWED)
        if self._revoked is not None:
            refuse_revoked(tls, self._revoked.value())
        if self._checks_origin:
            await check_origin(leaf, remote, self._resolver)

    @staticmethod
    def explain(error: BaseException) -> str:
        """Return the message that etcd would log for this handshake error. The text is the same
        because administrators' alerts may match it."""
        if isinstance(error, TimeoutError | ConnectionAbortedError):
            return "i/o timeout"
        if isinstance(error, ssl.SSLCertVerificationError):
            message = _GO_VERIFY_MESSAGES.get(error.verify_code, error.verify_message)
            return f"tls: failed to verify certificate: x509: {message}"
        if isinstance(error, ssl.SSLEOFError | ConnectionResetError | EOFError):
            return "EOF"
        if isinstance(error, ssl.SSLError) and error.reason:
            reason = error.reason
            if _ALERT in reason:
                _, _, alert_name = reason.partition(_ALERT)
                alert = alert_name.replace("_", " ").lower()
                return f"remote error: tls: {alert}"
            return _GO_HANDSHAKE_MESSAGES.get(reason, f"tls: {reason.replace('_', ' ').lower()}")
        return str(error) or type(error).__name__
