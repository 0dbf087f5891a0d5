"""Provides TLS for the connections that this member opens to other members."""

from __future__ import annotations

import ssl

from kvserver.tls.certificates import name_is_allowed, refuse_revoked, revoked_serials
from kvserver.tls.reloading import Reloading
from kvserver.tls.settings import TlsSettings, Warn
from kvserver.transport.tls import TlsRefused


class ClientTls:
    """TLS for outgoing connections to other members: provides the `SSLContext`, and checks the
    peer's certificate after the handshake. Used only on the event loop."""

    def __init__(self, settings: TlsSettings, warn: Warn, server_name: str = "") -> None:
        """Load the certificate files. Raises `TlsError` if they are invalid. If `server_name` is
        given, the peer's certificate must match that name instead of the URL's host
        (spec/cluster.md §8.1)."""
        self.server_name = server_name
        self._settings = settings
        self._warn = warn
        self._context: Reloading[ssl.SSLContext] | None = None
        crl = "" if settings.is_empty else settings.crl_file
        self._revoked = Reloading((crl,), lambda: revoked_serials(crl), warn) if crl else None
        # Create the context now, so that invalid files are reported at startup. Skip this for the
        # default settings: they can't be invalid, and loading the machine's CAs would take a tenth
        # of the startup time.
        if settings != TlsSettings():
            self.context()

    def context(self) -> ssl.SSLContext:
        if self._context is None:
            files = (*self._settings.client_pair, self._settings.trusted_ca_file)
            self._context = Reloading(files, self._settings.client_context, self._warn)
        return self._context.value()

    def is_allowed(self, tls: ssl.SSLObject) -> bool:
        """Whether the server's certificate has a common name or host that the TLS flags allow,
        and isn't revoked."""
        if self._revoked is not None:
            try:
                refuse_revoked(tls, self._revoked.value())
            except TlsRefused:
                return False
        settings = self._settings
        names = settings.allowed_cns
        hosts = settings.allowed_hostnames
        if not names and not hosts:
            return True
        return name_is_allowed(tls.getpeercert() or {}, names, hosts)
