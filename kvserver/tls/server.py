"""TLS for the client or peer listeners. Used only on the event loop."""

from __future__ import annotations

import ssl

from kvserver.tls.certificates import (
    name_is_allowed,
    presented_serials,
    revoked_serials,
    serial_text,
)
from kvserver.tls.error_messages import explain
from kvserver.tls.origin import Resolver, SystemResolver, check_origin
from kvserver.tls.reloading import Reloading
from kvserver.tls.settings import TlsSettings, Warn
from kvserver.transport.tls import TlsRefused

NOT_ALLOWED = "client certificate authentication failed"


class ServerTls:
    """A listener's TLS context and certificate checks; implements `transport.TlsSource`."""

    def __init__(
        self,
        settings: TlsSettings,
        warn: Warn,
        *,
        checks_origin: bool = False,
        resolver: Resolver | None = None,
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
        self._context = Reloading(files, settings.server_context, warn)
        crl = settings.crl_file
        self._revoked = Reloading((crl,), lambda: revoked_serials(crl), warn) if crl else None
        self._resolver = resolver or SystemResolver()
        self._checks_origin = checks_origin and settings.demands_certificates

    def context(self) -> ssl.SSLContext:
        return self._context.value()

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
            revoked = self._revoked.value()
            for serial in presented_serials(tls):
                if serial in revoked:
                    text = serial_text(serial)
                    raise TlsRefused(f"transport: certificate serial {text} revoked")
        if self._checks_origin:
            await check_origin(leaf, remote, self._resolver)

    def explain(self, error: BaseException) -> str:
        return explain(error)
