"""Passwords, tokens and private keys never appear in the WAL, the backend, raft snapshots, backups,
logs, traces, metrics or profiles (spec/auth.md §1 and case 31).

The exception is the 16 letters of a simple token, which are in the WAL: every member derives the
token from the letters and the index of the Authenticate entry (§7.1).
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2

from kvserver.proto import rpc_pb2 as rpc
from tests.support.access.certificates import Authority
from tests.support.access.clusters import FAST_HASHES
from tests.support.access.session import AuthSession, Caller
from tests.support.members.servers import ServerProcess, keydeck_server, running, wait_until

SECONDS_MAX = 20.0
SECRETS = ("canary-root-Xq7", "canary-user-Zr8", "canary-next-Lp9", "canary-wrong-Kd5")
ROOT, USER, NEXT, WRONG = SECRETS
FOUND = b"the-key-is-found"
SIGNED = b"canary-signing-secret-" + b"0123456789abcdef" * 4
EXPORT = "opentelemetry.proto.collector.trace.v1.TraceService"
PAGES = ("/metrics", "/debug/vars")


@dataclass
class Collector:
    """A fake trace collector that stores the exported data."""

    port: int = 0
    received: list[bytes] = field(default_factory=list)

    def export(self, request: bytes, context: object) -> bytes:
        self.received.append(request)
        return b""

    def spans(self) -> set[str]:
        exports = map(trace_service_pb2.ExportTraceServiceRequest.FromString, self.received)
        return {
            span.name
            for export in exports
            for resource in export.resource_spans
            for scope in resource.scope_spans
            for span in scope.spans
        }


@contextmanager
def collecting() -> Iterator[Collector]:
    collector = Collector()
    server = grpc.server(ThreadPoolExecutor(1))
    handler = grpc.unary_unary_rpc_method_handler(collector.export)
    service = grpc.method_handlers_generic_handler(EXPORT, {"Export": handler})
    server.add_generic_rpc_handlers((service,))
    collector.port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield collector
    finally:
        server.stop(0)


def files_with(directory: Path, text: bytes) -> set[str]:
    return {
        str(path.relative_to(directory))
        for path in directory.rglob("*")
        if path.is_file() and text in path.read_bytes()
    }


def snapshot(root: Caller) -> bytes:
    """Return a backup from the Snapshot RPC."""
    stream = root.channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")
    messages = stream(b"", metadata=tuple(root.metadata.items()), timeout=SECONDS_MAX)
    return b"".join(rpc.SnapshotResponse.FromString(message).blob for message in messages)


def log_in_and_out(session: AuthSession) -> tuple[Caller, set[str]]:
    """Make every kind of request that takes a password or a token, with valid and invalid ones.
    Return the root caller and all tokens."""
    do = session.anonymous
    do("Auth/UserAdd", name="root", password=ROOT)
    do("Auth/UserGrantRole", user="root", role="root")
    do("Auth/UserAdd", name="u", password=USER)
    do("Auth/UserAdd", name="none", password=WRONG, options={"no_password": True})
    do("Auth/AuthEnable")
    u = session.log_in("u", USER)
    assert do.outcome("Auth/Authenticate", name="u", password=WRONG) != "ok"
    assert do.outcome("Auth/UserAdd", name="refused", password=WRONG) != "ok"
    assert do.outcome("Auth/UserAdd", name="\0", password=WRONG * 9) != "ok"
    first = session.log_in("root", ROOT)
    first("Auth/UserChangePassword", name="u", password=NEXT)
    callers = (u, first, session.log_in("root", ROOT), session.log_in("u", NEXT))
    forged = WRONG + ".9"
    assert session.with_token(forged).outcome("KV/Range", key=b"a") == "invalid auth token"
    return callers[2], {forged, *(caller.metadata["token"] for caller in callers)}


@pytest.mark.parametrize("provider", ["simple", "jwt"])
@pytest.mark.integration
def test_passwords_tokens_and_private_keys_are_never_stored_or_exposed(
    tmp_path: Path, provider: str
) -> None:
    # `data` holds the files that are searched; the secrets are in a separate directory.
    authority, secrets_dir = Authority(), tmp_path / "secrets_dir"
    secrets_dir.mkdir()
    identity = authority.issue("member", "127.0.0.1")
    cert, key = identity.write(secrets_dir, "member")
    secret = secrets_dir / "secret"
    secret.write_bytes(SIGNED)
    token = "simple" if provider == "simple" else f"jwt,sign-method=HS256,priv-key={secret}"
    with collecting() as collector:
        server = keydeck_server(
            tmp_path / "data" / "m",
            tls={"tls_ca": authority.certificate},
            environment={"OTEL_BSP_SCHEDULE_DELAY": "100", "ETCD_DISCOVERY_PASSWORD": WRONG},
            flags=[
                FAST_HASHES,
                "--log-level=debug",
                "--snapshot-count=5",
                "--enable-distributed-tracing",
                "--distributed-tracing-sampling-rate=1000000",
                f"--distributed-tracing-address=127.0.0.1:{collector.port}",
                f"--auth-token={token}",
                f"--cert-file={cert}",
                f"--key-file={key}",
            ],
        )
        with running(server):
            saved, pages, tokens = use(server, collector)
    data = tmp_path / "data"
    (data / "saved.db").write_bytes(saved)
    (data / "pages").write_text(pages)
    (data / "traces").write_bytes(b"".join(collector.received))
    key_lines = [line for line in identity.key.splitlines() if b"-----" not in line]
    secrets = [*(text.encode() for text in (*SECRETS, *tokens)), SIGNED, *key_lines[:-1]]
    held = {text: files_with(data, text) for text in secrets}
    assert not any(held.values()), held
    # The search finds the planted secrets.
    places = {name.rpartition(".")[2].rpartition("/")[2] for name in files_with(data, FOUND)}
    assert places >= {"wal", "db", "log"}, places  # the copy that was saved is a db too
    assert "saved.db" in files_with(data, FOUND)
    assert "traces" in files_with(data, b"etcdserverpb.Auth/Authenticate")
    assert snaps(data)
    if provider == "simple":  # its letters are in the log and nowhere else
        for letters in (text.partition(".")[0] for text in tokens - {WRONG + ".9"}):
            assert {Path(name).suffix for name in files_with(data, letters.encode())} == {".wal"}


def snaps(data: Path) -> set[str]:
    return {str(path) for path in data.rglob("*.snap")}


def use(server: ServerProcess, collector: Collector) -> tuple[bytes, str, set[str]]:
    """Exercise the server. Return a backup, the responses of the HTTP endpoints, and the tokens."""
    session = AuthSession(server.endpoint, grpc.ssl_channel_credentials(server.tls["tls_ca"]))
    root, tokens = log_in_and_out(session)
    root("KV/Put", key=FOUND, value=b"v")
    root("Maintenance/Defragment")  # everything reaches the backend's file
    wait_until(lambda: snaps(server.data_dir), SECONDS_MAX, "raft's snapshot is written")
    saved = snapshot(root)
    pages = "".join(server.http_get(page) for page in PAGES)
    assert "etcd_debugging_auth_revision" in pages and "cmdline" in pages
    expected_spans = {"etcdserverpb.Auth/Authenticate", "etcdserverpb.Auth/UserChangePassword"}
    wait_until(lambda: collector.spans() >= expected_spans, SECONDS_MAX, "the traces arrive")
    session.close()
    return saved, pages, tokens
