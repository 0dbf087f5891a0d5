"""Runs TLS handshakes between a client and a `ServerTls` in memory."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from kvserver.tls import ServerTls, TlsSettings
from tests.support.access.certificates import Authority, Identity


@dataclass
class Files:
    """A CA and a server certificate, with their file paths."""

    directory: Path
    authority: Authority
    cert: Path
    key: Path
    ca: Path

    @classmethod
    def in_directory(cls, directory: Path) -> Files:
        authority = Authority()
        cert, key = authority.issue("server", "127.0.0.1").write(directory, "server")
        ca = directory / "ca.crt"
        ca.write_bytes(authority.certificate)
        return cls(directory, authority, cert, key, ca)

    def settings(self, **more: object) -> TlsSettings:
        return TlsSettings(cert_file=str(self.cert), key_file=str(self.key), **more)  # type: ignore[arg-type]

    def client(
        self, identity: Identity | None = None, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    ) -> ssl.SSLContext:
        """Create a client context; by default TLS 1.2, where a rejection fails the handshake."""
        context = ssl.create_default_context(cafile=str(self.ca))
        context.check_hostname = False
        context.minimum_version = context.maximum_version = version
        if identity is not None:
            cert, key = identity.write(self.directory, f"client-{identity.serial:x}")
            context.load_cert_chain(cert, key)
        return context


@dataclass
class Warnings:
    """Stands in for `Logger.warn`."""

    lines: list[str]

    def __call__(self, message: str, **fields: object) -> None:
        self.lines.append(f"{message}: {fields.get('error')}")


def handshake(
    server: ssl.SSLContext, client: ssl.SSLContext
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run a handshake and return (server side, client side). Raises either side's error."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    client_side = client.wrap_bio(to_client, to_server, server_hostname="127.0.0.1")
    waiting = [client_side, server_side]
    while waiting:
        for side in list(waiting):
            try:
                side.do_handshake()
                waiting.remove(side)
            except ssl.SSLWantReadError:
                continue
    return server_side, client_side


async def admitted(
    tls: ServerTls, client: ssl.SSLContext, remote: str = "127.0.0.1"
) -> ssl.SSLObject:
    """Connect to `tls` and return the client side. Raises the error if it is rejected."""
    server_side, client_side = handshake(tls.context(), client)
    await tls.check(server_side, remote)
    return client_side
