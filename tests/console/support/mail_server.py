"""An SMTP server that receives alerts, and can reject any command."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from email import message_from_bytes, policy
from email.message import EmailMessage
from socketserver import StreamRequestHandler, ThreadingTCPServer

REPLIES = {
    "CONNECT": "220 mail",
    "EHLO": "250-mail\r\n250 AUTH PLAIN",
    "AUTH": "235 ok",
    "DATA": "354 continue",
    "MESSAGE": "250 queued",
    "QUIT": "221 bye",
}
"""The reply to each command. CONNECT stands for a new connection, and MESSAGE for the end of a
message."""


class MailServer(ThreadingTCPServer):
    """Offers STARTTLS if `tls` is given. `replies` overrides `REPLIES`."""

    daemon_threads = True

    def __init__(self, replies: Mapping[str, str], tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.replies = REPLIES | dict(replies)
        if tls:
            self.replies["EHLO"] = "250-mail\r\n250-STARTTLS\r\n250 AUTH PLAIN"
            self.replies["STARTTLS"] = "220 ready"
        self.tls = tls
        self.port = self.server_address[1]
        self.commands: list[str] = []
        self.received: list[EmailMessage] = []


class _Handler(StreamRequestHandler):
    server: MailServer

    def handle(self) -> None:
        with suppress(OSError):  # the client may reject the certificate
            self._reply("CONNECT")
            while line := self.rfile.readline():
                command = line.split()[0].upper().decode()
                self.server.commands.append(command)
                reply = self._reply(command)
                if command == "STARTTLS" and self.server.tls:
                    self.request = self.server.tls.wrap_socket(self.request, server_side=True)
                    self.setup()
                elif reply.startswith("354"):
                    content = b"".join(iter(self.rfile.readline, b".\r\n"))
                    self.server.received.append(message_from_bytes(content, policy=policy.default))
                    self._reply("MESSAGE")

    def _reply(self, command: str) -> str:
        reply = self.server.replies.get(command, "250 ok")
        self.wfile.write(f"{reply}\r\n".encode())
        return reply

    def finish(self) -> None:
        super().finish()
        self.request.close()  # the server closes only the socket from before STARTTLS


@contextmanager
def running_mail_server(tls: ssl.SSLContext | None = None, **replies: str) -> Iterator[MailServer]:
    with MailServer(replies, tls) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
