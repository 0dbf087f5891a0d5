"""Fuzzes HTTP/1.1 and WebSocket on the client port, including the plain HTTP endpoints."""

from __future__ import annotations

from pathlib import Path

from tests.fuzz.choices import Choices
from tests.fuzz.member import http_request, running

PATHS = (
    *("/v3/kv/range", "/v3/watch", "/v3beta/lease/keepalive", "/v3/{}", "/{}", "{}", "/version"),
    *("/health?exclude={}", "/health?serializable={}", "/livez?verbose", "/readyz/{}", "//a/../{}"),
    *("/readyz?exclude={}", "/debug/vars", "http://{}/version", "/metrics"),
)
HEADERS = {
    "Host": ("localhost", "[::1]:1"),
    "Origin": ("http://m0", "null"),
    "Connection": ("close", "keep-alive"),
    "Content-Length": ("3", "0", "99999999999"),
    "Content-Type": ("application/json", "text/plain"),
    "Expect": ("100-continue",),
    "Accept-Encoding": ("gzip",),
    "Authorization": ("Bearer a.1",),
    "Cookie": ("token=a.1",),
    "Grpc-Timeout": ("1S", "1n"),
    "Sec-WebSocket-Protocol": ("Bearer, a.1",),
    "Upgrade": ("h2c", "websocket"),
}
HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "MDEyMzQ1Njc4OWFiY2RlZg==",
}
BODIES = (b'{"key":"YQ=="}', b'{"create_request":{"key":"YQ=="}}', b'{"ID":1}', b"", b"\3\xe8")


def request(choose: Choices, *, is_handshake: bool) -> bytes:
    headers = {name: choose.text(value) for name, value in HANDSHAKE.items() if is_handshake}
    for _ in choose.up_to(3):
        name = choose.one_of(list(HEADERS))
        headers[name] = choose.text(*HEADERS[name])
    if is_handshake:
        return http_request("GET", choose.one_of(PATHS[:4]).format(choose.text()), headers)
    method = choose.one_of(("GET", "GET", "POST", "POST", "HEAD", "OPTIONS", "CONNECT"))
    path, body = choose.one_of(PATHS).format(choose.text("a", "true")), choose.one_of(BODIES)
    if not choose.one_in(3):
        return http_request(method, path, headers, body)
    head = http_request(method, path, headers)
    chunks = [b"%x\r\n%b\r\n" % (len(piece), piece) for piece in choose.pieces(body) if piece]
    chunks.append(choose.one_of((b"0\r\n\r\n", b"0\r\nA: b\r\n\r\n", b"")))
    return head.replace(b"Content-Length: 0", b"Transfer-Encoding: chunked") + b"".join(chunks)


def websocket_frame(choose: Choices) -> bytes:
    first = choose.one_of((0x81, 0x81, 0x82, 0x01, 0x80, 0x00, 0x88, 0x89, 0x8A, 0xC1))
    payload = choose.damaged(choose.one_of(BODIES), 6)[:125]
    frame = bytes((first, 0x80 | len(payload))) + bytes(4) + payload
    return frame * choose.one_of((1, 1, 1, 40))


async def run(choose: Choices, directory: Path) -> None:
    flags = {"cors": ("http://m0",), "host_whitelist": ("m0",)} if choose.one_in(3) else {}
    async with running(directory, **flags) as member:
        for _ in choose.up_to(16):
            wire, is_websocket = member.connect(), choose.one_in(3)
            parts = [request(choose, is_handshake=is_websocket)]
            for _ in choose.up_to(4):
                more = websocket_frame(choose) if is_websocket else b""
                parts.append(more or request(choose, is_handshake=choose.one_in(8)))
            for data in [b"".join(parts)] if choose.one_in(4) else parts:
                await wire.send_slowly(choose, choose.damaged(data, 8))
            await member.expect_closed(wire)
