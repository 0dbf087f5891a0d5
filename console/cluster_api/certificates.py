"""Finds out when the certificates of members expire.

The handshake takes place in a background thread, at most once in REFRESH_SECONDS for each address.
The certificate is not verified here: the page about a cluster says whether its members are reached.
"""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from urllib.parse import urlsplit

from cryptography import x509

REFRESH_SECONDS = 600.0
CONNECT_SECONDS_MAX = 3.0

Expiry = tuple[str, datetime, int]
"""Address, end of the certificate, days left."""


class Certificates:
    """Thread-safe."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="certificates")
        self._lock = threading.Lock()
        self._ends: dict[str, datetime | None] = {}
        self._asked_at: dict[str, float] = {}

    def soonest(self, endpoints: Iterable[str]) -> Expiry | None:
        """The certificate that expires first, as far as it is known yet."""
        addresses = {endpoint for endpoint in endpoints if endpoint.startswith("https://")}
        with self._lock:
            for address in addresses:
                if time.monotonic() - self._asked_at.get(address, float("-inf")) > REFRESH_SECONDS:
                    self._asked_at[address] = time.monotonic()
                    self._pool.submit(self._refresh, address)
            known = [(end, one) for one in addresses if (end := self._ends.get(one))]
        if not known:
            return None
        end, address = min(known)
        return address, end, (end - datetime.now(UTC)).days

    def _refresh(self, address: str) -> None:
        """If an address doesn't answer, the previous result stays."""
        try:
            end = certificate_end(address)
        except (OSError, ValueError):
            return
        with self._lock:
            self._ends[address] = end


def certificate_end(address: str) -> datetime:
    """Raises OSError if there is no handshake, which with TLS 1.2 also needs a certificate of the
    client if the member asks for one."""
    url = urlsplit(address)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    where = (url.hostname or "", url.port or 2379)
    with (
        socket.create_connection(where, CONNECT_SECONDS_MAX) as connection,
        context.wrap_socket(connection, server_hostname=url.hostname) as tls,
    ):
        data = tls.getpeercert(binary_form=True)
    assert data is not None
    return x509.load_der_x509_certificate(data).not_valid_after_utc


certificates = Certificates()
