"""Request bodies from browsers: they are kept in a file, and too large ones are discarded."""

from __future__ import annotations

import fcntl
import http.client
import re
import select
import socket
import sqlite3
import struct
import termios
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from email.message import Message
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.console.support.serving import ServeProcess, console_for
from tests.support.servers import PROGRAMS

MIB = 1024 * 1024
UPLOAD_MIB = 100
UPLOAD = "/c/local/maintenance/snapshots/upload"


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[ServeProcess]:
    flags = ["--no-member", "--endpoints=http://127.0.0.1:1"]
    process = ServeProcess(
        tmp_path_factory.mktemp("bodies") / "data",
        flags=flags,
        command=["prlimit", "--nofile=256:1024", str(PROGRAMS / "keydeck")],
        environment={"KEYDECK_UPLOAD_MIB": str(UPLOAD_MIB)},
    )
    process.start()
    yield process
    process.stop()


def request(served: ServeProcess, method: str, path: str, **more: Any) -> tuple[int, str, Message]:
    address = urlsplit(served.base)
    connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=60)
    connection.request(method, path, **more)
    answer = connection.getresponse()
    text = answer.read().decode()
    connection.close()
    return answer.status, text, answer.headers


@pytest.fixture(scope="module")
def session(served: ServeProcess) -> str:
    return sign_in(served)


def sign_in(served: ServeProcess) -> str:
    """Return the session cookie of the admin."""
    _, page, headers = request(served, "GET", "/login")
    token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', page)[0]
    form = urlencode(
        {"csrfmiddlewaretoken": token, "username": "admin", "password": served.password}
    )
    sent = {
        "Cookie": headers["Set-Cookie"].partition(";")[0],
        "Content-Type": "application/x-www-form-urlencoded",
    }
    status, _, headers = request(served, "POST", "/login", body=form, headers=sent)
    assert status == 302
    cookies = [item.partition(";")[0] for item in headers.get_all("Set-Cookie", [])]
    return next(item for item in cookies if item.startswith("keydeck_session="))


def post(
    served: ServeProcess, path: str, size: int, *, is_chunked: bool = False, cookie: str = ""
) -> tuple[int, str]:
    """POST `size` bytes that aren't a valid form, one mebibyte at a time."""
    headers = {"Content-Type": "multipart/form-data; boundary=a", "Cookie": cookie}
    if not is_chunked:
        headers["Content-Length"] = str(size)
    blocks = (bytes(min(MIB, size - at)) for at in range(0, size, MIB))
    status, text, _ = request(
        served, "POST", path, body=blocks, headers=headers, encode_chunked=is_chunked
    )
    return status, text


def held_file_bytes(served: ServeProcess) -> int:
    """The total size of the deleted (temporary) files that the console has open."""
    found = 0
    for link in Path(f"/proc/{served.console_pid()}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "(deleted)" in str(link.readlink()):
                found += link.stat().st_size
    return found


def test_large_body_is_kept_in_a_file(served: ServeProcess, session: str) -> None:
    assert post(served, UPLOAD, 1000, cookie=session)[0] == 403  # no form, so no CSRF token
    before = served.console_peak_bytes()
    assert post(served, UPLOAD, UPLOAD_MIB * MIB, cookie=session)[0] == 403
    assert served.console_peak_bytes() - before < 50 * MIB


@pytest.mark.parametrize("is_chunked", [False, True])
def test_too_large_body_is_rejected_and_not_kept(
    served: ServeProcess, session: str, is_chunked: bool
) -> None:
    status, text = post(served, "/login", 82 * MIB, is_chunked=is_chunked, cookie=session)
    assert status == 413
    assert "80 MiB" in text
    assert post(served, "/login", 1000, is_chunked=is_chunked)[0] == 403  # the console still works


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize("path", [UPLOAD, "/x/maintenance/snapshots/upload", "/login"])
def test_server_discards_a_large_request_body_from_a_visitor_who_is_not_signed_in(
    served: ServeProcess, path: str, is_chunked: bool
) -> None:
    with all_but_the_end(served, path, 4 * MIB, is_chunked=is_chunked) as client:
        assert held_file_bytes(served) < MIB
        assert status_at_the_end(client, is_chunked=is_chunked) == 413


def all_but_the_end(
    served: ServeProcess, path: str, size: int, *, is_chunked: bool = False, cookie: str = ""
) -> socket.socket:
    """Start a request, send `size` bytes without finishing it, and wait until the console has read
    them."""
    client = socket.create_connection(("127.0.0.1", served.console_port), timeout=60)
    length = "Transfer-Encoding: chunked" if is_chunked else f"Content-Length: {size + 1}"
    head = f"POST {path} HTTP/1.1\r\nHost: elsewhere\r\nCookie: {cookie}\r\n{length}\r\n\r\n"
    client.sendall(head.encode())
    client.sendall(b"%x\r\n%b\r\n" % (size, bytes(size)) if is_chunked else bytes(size))
    served.wait_until(lambda: unsent_bytes(client) == 0 and unread_bytes(served, client) == 0)
    return client


def status_at_the_end(client: socket.socket, *, is_chunked: bool = False) -> int:
    client.sendall(b"0\r\n\r\n" if is_chunked else b"x")
    return int(client.recv(65536).split()[1])


def unsent_bytes(client: socket.socket) -> int:
    return struct.unpack("i", fcntl.ioctl(client, termios.TIOCOUTQ, bytes(4)))[0]


def unread_bytes(served: ServeProcess, client: socket.socket) -> int:
    """Data that the console's socket has received and the console hasn't read."""
    port = f":{client.getsockname()[1]:04X}"
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if fields[2].endswith(port) and fields[1].endswith(f":{served.console_port:04X}"):
            return int(fields[4].partition(":")[2], 16)
    raise AssertionError("the connection is closed")


def test_total_size_of_concurrent_request_bodies_is_limited(
    served: ServeProcess, session: str
) -> None:
    with ExitStack() as open_connections:
        clients = [
            open_connections.enter_context(
                all_but_the_end(served, UPLOAD, (UPLOAD_MIB - 5) * MIB, cookie=session)
            )
            for _ in range(3)
        ]
        assert held_file_bytes(served) < 2 * UPLOAD_MIB * MIB
        assert [status_at_the_end(item) for item in clients] == [400, 400, 503]
    assert post(served, UPLOAD, 80 * MIB, cookie=session)[0] == 403, "all of it is free again"


@pytest.mark.parametrize(("length", "status"), [(30_000, 302), (300_000, 414)])
def test_long_url_gets_a_response(served: ServeProcess, length: int, status: int) -> None:
    assert request(served, "GET", "/c/local/key?key=" + "k" * length)[0] == status


FORM_START = b"POST /login HTTP/1.1\r\nContent-Length: 200000\r\n"
LARGE_HEADERS = b"A: %b\r\n" % (b"a" * 250_000) * 3


@pytest.mark.parametrize(
    "rest", [b"\r\na", LARGE_HEADERS, LARGE_HEADERS + b"\r\na"], ids=["body", "headers", "both"]
)
def test_unfinished_requests_use_bounded_files_and_memory(
    served: ServeProcess, rest: bytes
) -> None:
    before = served.console_rss_bytes()
    with ExitStack() as open_connections:
        for _ in range(600):
            client = socket.create_connection(("127.0.0.1", served.console_port), timeout=60)
            with suppress(ConnectionError):
                open_connections.enter_context(client).sendall(FORM_START + rest)
        assert request(served, "GET", "/healthz")[0] == 200
        assert served.console_rss_bytes() - before < 100 * MIB


def test_small_form_is_accepted_while_uploads_fill_the_limit(
    served: ServeProcess, session: str
) -> None:
    with ExitStack() as uploads:
        for size_mib in (UPLOAD_MIB, UPLOAD_MIB, 2):
            uploads.enter_context(all_but_the_end(served, UPLOAD, size_mib * MIB, cookie=session))
        assert post(served, "/login", 1000)[0] == 403  # no CSRF token


@pytest.mark.parametrize(
    "header",
    [
        b"a" * 1000 + b": b",
        b"content-type: " + b";" * 2000,
        b"Content-Type: a\r\nContent-Type: b",
        b"A: b\r\n c",
    ],
    ids=["long name", "long type", "repeated type", "folded"],
)
def test_expensive_header_is_rejected(served: ServeProcess, header: bytes) -> None:
    with socket.create_connection(("127.0.0.1", served.console_port), timeout=60) as client:
        client.sendall(b"GET /healthz HTTP/1.1\r\n%b\r\nHost: localhost\r\n\r\n" % header)
        assert client.recv(65536).split()[1] == b"400"


def test_too_many_connections_with_unread_responses_are_closed(served: ServeProcess) -> None:
    closed = select.poll()
    with ExitStack() as open_connections:
        for _ in range(200):
            client = open_connections.enter_context(socket.socket())
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)  # for small buffers
            client.connect(("127.0.0.1", served.console_port))
            client.sendall(b"GET /static/vendor/codemirror.js HTTP/1.1\r\n\r\n" * 20)
            closed.register(client, select.POLLHUP)
        assert closed.poll(30_000)
        assert request(served, "GET", "/healthz")[0] == 200


def test_large_unread_responses_count_with_their_whole_size(
    server, store, prefix: bytes, tmp_path: Path
) -> None:
    store.put(prefix, bytes(MIB))  # 6 MiB as JSON
    path, closed = f"/c/local/keys/export?{urlencode({'prefix': prefix})}", select.poll()
    with console_for([server], tmp_path) as console, ExitStack() as open_connections:
        head = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nCookie: {sign_in(console)}\r\n\r\n"
        for _ in range(40):
            client = open_connections.enter_context(socket.socket())
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)  # for small buffers
            client.connect(("127.0.0.1", console.console_port))
            client.sendall(head.encode())
            closed.register(client, select.POLLHUP)
        assert closed.poll(30_000)


def test_connection_that_sends_without_reading_is_closed(served: ServeProcess) -> None:
    with socket.socket() as client:
        client.settimeout(60)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)  # for small buffers
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", served.console_port))
        client.sendall(b"GET /static/vendor/codemirror.js HTTP/1.1\r\n\r\n" * 20)
        client.recv(1)
        assert request(served, "GET", "/healthz")[0] == 200  # the send buffer fills meanwhile
        with pytest.raises(ConnectionError):
            client.sendall(bytes(64 * MIB))


def test_abandoned_slow_requests_make_further_ones_wait(served: ServeProcess) -> None:
    form = b"csrfmiddlewaretoken=%b&username=nobody&password=x" % (b"a" * 32)
    sign_in = (
        b"POST /login HTTP/1.1\r\nHost: localhost\r\nCookie: keydeck_csrf=%b\r\n%b"
        b"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: %d\r\n\r\n%b"
    ) % (b"a" * 32, LARGE_HEADERS, len(form), form)
    threads = Path(f"/proc/{served.console_pid()}/task")
    before = len(list(threads.iterdir()))
    with closing(sqlite3.connect(next(served.data_dir.rglob("*.sqlite3")), 60)) as database:
        database.execute("BEGIN IMMEDIATE")  # blocks the views
        for _ in range(40):
            with socket.create_connection(("127.0.0.1", served.console_port), timeout=60) as client:
                client.sendall(sign_in)
                for _ in range(2):  # small requests still fit, and the view starts meanwhile
                    assert request(served, "GET", "/healthz")[0] == 200
        assert len(list(threads.iterdir())) - before < 25
        with socket.create_connection(("127.0.0.1", served.console_port), timeout=60) as client:
            client.sendall(b"GET /healthz HTTP/1.1\r\n%b\r\n" % LARGE_HEADERS)
            database.rollback()
            assert client.recv(65536).split()[1] == b"200"


@pytest.mark.parametrize("version", [13, 99], ids=["accepted", "rejected"])
def test_closed_websockets_leave_the_memory_budget(served: ServeProcess, version: int) -> None:
    handshake = (
        b"GET /ws/none HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Key: %b==\r\nSec-WebSocket-Version: %d\r\nX: %b\r\n\r\n"
    ) % (b"A" * 22, version, b"a" * 100_000)
    address = ("127.0.0.1", served.console_port)
    for _ in range(50):
        with socket.create_connection(address, timeout=60) as client, suppress(ConnectionError):
            client.sendall(handshake)
            if client.recv(65536).startswith(b"HTTP/1.1 101"):
                client.sendall(b"\x88\x80\0\0\0\0")  # a close frame
            while client.recv(65536):
                pass
    with socket.create_connection(address, timeout=60) as client:
        client.sendall(b"GET /healthz HTTP/1.1\r\n%b\r\n" % LARGE_HEADERS)
        assert client.recv(65536).startswith(b"HTTP/1.1 200")
