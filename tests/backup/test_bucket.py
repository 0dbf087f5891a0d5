"""Object Lock, the explanations of an S3 server, and URLs that could be misread."""

from __future__ import annotations

import hashlib
import io
import re
import threading
from base64 import b64encode
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.etree import ElementTree

import pytest

from kvserver.backup import TargetError, bucket, open_target
from kvserver.machine.backups import initialization_steps
from kvserver.operator.tasks import url_of
from tests.support.programs.s3 import READER, WRITER, variables

CHECKSUM = "x-amz-checksum-sha256"
ALGORITHM = "x-amz-checksum-algorithm"
LOCK_MESSAGE = (
    "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object "
    "Lock parameters"
)
SMALL = b"small"
LARGE = bytes(range(256)) * 24_000
"""Uploaded in two parts."""
NOWHERE = "http://127.0.0.1:1"


def checksum_of(content: bytes) -> str:
    return b64encode(hashlib.sha256(content).digest()).decode()


class Store(ThreadingHTTPServer):
    """An S3 server. With `is_locked`, it requires checksums as Amazon S3 does for Object Lock.
    Otherwise it rejects them, as some other servers do."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Requests)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.is_locked = False
        self.error: tuple[int, str, str] | None = None
        """The status, code and message with which to refuse all requests."""
        self.refusals = 0
        self.access_keys: set[str] = set()
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, dict[int, bytes]] = {}
        """The parts of unfinished uploads. An upload's ID is its checksum algorithm."""

    def open(self, prefix: str = "p"):
        return open_target(f"s3://b/{prefix}?endpoint={self.endpoint}", WRITER)


class Requests(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Store

    def respond(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.access_keys.update(re.findall(r"Credential=(\w+)", str(self.headers)))
        if refusal := self.server.error or self.refusal(query.get("uploadId"), body):
            self.server.refusals += 1
            status, code, message = refusal
            details = f"<AWSAccessKeyId>{WRITER['access_key_id']}</AWSAccessKeyId>"
            text = f"<Error><Code>{code}</Code><Message>{message}</Message>{details}</Error>"
        else:
            status, text = 200, self.apply(unquote(url.path), query, body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.send_header("ETag", "x")
        if CHECKSUM in self.headers:
            self.send_header(CHECKSUM, self.headers[CHECKSUM])
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = do_DELETE = respond

    def refusal(self, upload: str | None, body: bytes) -> tuple[int, str, str] | None:
        if not self.server.is_locked:
            has_checksum = CHECKSUM in self.headers or ALGORITHM in self.headers
            return (501, "NotImplemented", "Unsupported header") if has_checksum else None
        if self.command == "PUT" and self.headers[CHECKSUM] != checksum_of(body):
            return 400, "InvalidRequest", LOCK_MESSAGE
        if self.command == "PUT" and upload not in (None, "SHA256"):
            return 400, "InvalidRequest", "Checksum Type mismatch occurred"
        if self.command == "POST" and upload:
            sent = [part.text for part in ElementTree.fromstring(body).iter("ChecksumSHA256")]
            if sent != [checksum_of(part) for part in self.parts(upload)]:
                return 400, "InvalidRequest", "The request must include each part's checksum"
        return None

    def parts(self, upload: str) -> list[bytes]:
        return [part for _, part in sorted(self.server.uploads[upload].items())]

    def apply(self, name: str, query: dict[str, str], body: bytes) -> str:
        upload = query.get("uploadId")
        if "list-type" in query:
            return "<ListBucketResult></ListBucketResult>"
        if "uploads" in query:
            upload = self.headers.get(ALGORITHM, "none")
            self.server.uploads[upload] = {}
            return f"<Result><UploadId>{upload}</UploadId></Result>"
        if upload is None and self.command == "PUT":
            self.server.objects[name] = body
        elif upload is None:
            del self.server.objects[name]
        elif self.command == "PUT":
            self.server.uploads[upload][int(query["partNumber"])] = body
        else:
            if self.command == "POST":
                self.server.objects[name] = b"".join(self.parts(upload))
            del self.server.uploads[upload]
        return "<Result><ETag>x</ETag></Result>"

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", NOWHERE)  # asked if credentials are missing
    monkeypatch.setitem(bucket.RETRIES["backoff"], "init_backoff", timedelta(milliseconds=1))
    with Store() as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


@pytest.mark.integration
@pytest.mark.parametrize("is_locked", [True, False], ids=["object-lock", "no-checksums"])
@pytest.mark.parametrize("content", [b"", SMALL, LARGE], ids=["empty", "small", "large"])
def test_object_is_written_overwritten_and_deleted(store: Store, is_locked, content) -> None:
    store.is_locked = is_locked
    target = store.open()
    target.write("name", io.BytesIO(content))
    assert store.objects == {"/b/p/name": content}
    assert not store.uploads
    store.refusals = 0
    target.write("name", io.BytesIO(b"new"))
    assert store.objects == {"/b/p/name": b"new"}
    target.delete("name")
    assert not store.objects
    assert store.refusals == 0


def test_object_lock_may_be_enabled_while_the_backup_runs(store: Store) -> None:
    target = store.open()
    target.write("before", io.BytesIO(SMALL))
    store.is_locked = True
    target.write("after", io.BytesIO(SMALL))
    assert store.objects["/b/p/after"] == SMALL


def test_machine_initializes_a_backup_with_its_stored_credentials(store, monkeypatch) -> None:
    store.is_locked = True
    for name, value in variables(READER).items():  # the shell's
        monkeypatch.setenv(name, value)
    url = f"s3://b/p?endpoint={store.endpoint}"
    [step] = initialization_steps(None, {"BACKUP_URL": url, **variables(WRITER)}, url)
    step.run()
    assert list(store.objects) == ["/b/p/init/keydeck-backup"]
    assert store.access_keys == {WRITER["access_key_id"]}


def test_unrelated_refusal_does_not_turn_on_checksums(store: Store) -> None:
    target = store.open()
    store.error = (400, "InvalidRequest", "Try again")
    with pytest.raises(TargetError, match=r"InvalidRequest: Try again$"):
        target.write("name", io.BytesIO(SMALL))
    store.error = None
    target.write("name", io.BytesIO(SMALL))


@pytest.mark.integration
@pytest.mark.parametrize("status", [400, 403, 501])
@pytest.mark.parametrize(
    "operation",
    [
        lambda target: target.write("name", io.BytesIO(SMALL)),
        lambda target: target.write("name", io.BytesIO(LARGE)),
        lambda target: target.read("name", io.BytesIO()),
        lambda target: target.delete("name"),
        lambda target: list(target.list("folder")),
    ],
    ids=["write", "write-parts", "read", "delete", "list"],
)
def test_error_has_the_servers_explanation(store: Store, operation, status: int) -> None:
    store.error = (status, "Refused", "The key &apos;k&apos;\n is \x1bdisabled.")
    with pytest.raises(TargetError) as raised:
        operation(store.open())
    assert str(raised.value).endswith(": the server answers Refused: The key 'k' is disabled.")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("No key writer with the-writers-secret", "No key [hidden] with [hidden]"),
        ("Bad token a/short+token", "Bad token [hidden]"),
        ("Bad Credential=role/2027/s3, Signature=0f", "Bad [hidden] [hidden]"),
        ("Expired: ASIA0123456789ABCDEF " + "aB3/+" * 30, "Expired: [hidden] [hidden]"),
        ("See http://host/path?token=x now", "See http://host/path[hidden] now"),
        ("long " * 200, "long " * 99 + "long…"),
    ],
)
@pytest.mark.parametrize("source", ["options", "environment"])
def test_explanation_has_no_credentials(store: Store, monkeypatch, source, message, shown) -> None:
    credentials = WRITER | {"session_token": "a/short+token"}
    if source == "environment":
        for name, value in variables(credentials).items():
            monkeypatch.setenv(name, value)
        credentials = {}
    target = open_target(f"s3://b?endpoint={store.endpoint}", credentials)
    store.error = (403, "Denied", message)
    with pytest.raises(TargetError) as raised:
        target.delete("name")
    assert str(raised.value) == f"can't delete from s3://b: the server answers Denied: {shown}"


@pytest.mark.parametrize(
    "url",
    [
        f"s3://b/team#1?endpoint={NOWHERE}",
        f"s3://b#1/p?endpoint={NOWHERE}",
        f"s3://b/what??endpoint={NOWHERE}",
        f"s3://b/p?region=r?endpoint={NOWHERE}",
        f"s3://b/p?region=r#&endpoint={NOWHERE}",
        f"s3://b/p?region=r;endpoint={NOWHERE}",
        f"s3://b/p?region=host%23&endpoint={NOWHERE}",
        f"s3://b/p?endpoint={NOWHERE}?region=r",
        f"s3://b/p?endpoint={NOWHERE}/%23",
        f"s3://b/p?endpoint={NOWHERE}%3F",
        f"s3://b/p?endpoint={NOWHERE}&endpoint={NOWHERE}0",
        "file:///backups/team#1",
    ],
)
def test_url_that_could_be_misread_is_refused(url: str) -> None:
    with pytest.raises(TargetError, match=r"^a backup URL"):
        open_target(url, WRITER)


@pytest.mark.parametrize("field", ["bucket", "prefix", "region", "endpoint"])
@pytest.mark.parametrize("suffix", ["#1", "?", "?region=r"])
def test_operators_target_that_could_be_misread_is_refused(field: str, suffix: str) -> None:
    s3 = {"bucket": "b", "prefix": "p", "region": "r", "endpoint": NOWHERE}
    s3[field] += suffix
    with pytest.raises(TargetError, match=r"^a backup URL"):
        open_target(url_of({"s3": s3}, "directory"), WRITER)


def test_endpoint_variable_that_could_be_misread_is_refused(monkeypatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{NOWHERE}/#")
    with pytest.raises(TargetError, match="endpoint"):
        open_target("s3://b", WRITER)


def test_prefix_may_have_escaped_characters(store: Store) -> None:
    store.open("team%231%3F").write("name", io.BytesIO(SMALL))
    assert list(store.objects) == ["/b/team#1?/name"]
