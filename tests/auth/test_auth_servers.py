"""Auth on members with client certificates, JWTs or short token lifetimes, and after a restart
(spec/auth.md §6, §7; cases 21, 22, 25, 27)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.access.certificates import Authority, Identity
from tests.support.access.clusters import FAST_HASHES
from tests.support.access.session import AuthSession, Caller
from tests.support.members.servers import ServerProcess, keydeck_server, running, wait_until

pytestmark = pytest.mark.integration

OLD, BAD_TOKEN = "revision of auth store is old", "invalid auth token"
SECRET = b"0123456789abcdef" * 4


@contextmanager
def enabled(server: ServerProcess) -> Iterator[tuple[AuthSession, Caller, Caller]]:
    """Create Setup A on `server` and enable authentication."""
    with running(server):
        session = AuthSession(server.endpoint)
        session.set_up()
        root, u = session.enable()
        yield session, root, u
        session.close()


def wait_for_answer(session: AuthSession) -> None:
    """A failed call proves nothing, because it may have used the old process's connection."""
    wait_until(lambda: session.anonymous.outcome("Auth/AuthStatus") == "ok", 120, "the restart")


def test_auth_state_except_tokens_survives_a_restart(tmp_path: Path) -> None:
    """Users and roles are restored from the tables after a clean stop, and from the log after a
    crash (case 27)."""
    server = keydeck_server(tmp_path / "data", flags=[FAST_HASHES])
    with enabled(server) as (session, root, u):
        root("Auth/RoleAdd", name="later")
        revision = session.anonymous("Auth/AuthStatus").authRevision
        # Everything reaches the tables; entries applied again would make their tokens again.
        root("Maintenance/Defragment")
        server.terminate()
        server.spawn()
        wait_for_answer(session)
        assert u.outcome("KV/Range", key=b"a1") == BAD_TOKEN
        status = session.anonymous("Auth/AuthStatus")
        assert (status.enabled, status.authRevision) == (True, revision)
        root, u = session.log_in("root", "rp"), session.log_in("u", "up")
        assert u.outcome("KV/Put", key=b"a1") == "ok"
        assert u.outcome("KV/Put", key=b"c1") == "permission denied"
        root("Auth/UserRevokeRole", name="u", role="r")
        server.kill()
        server.spawn()
        wait_for_answer(session)
        again = session.log_in("u", "up")
        assert again.outcome("KV/Put", key=b"a1") == "permission denied"
        assert session.anonymous("Auth/AuthStatus").authRevision == revision + 1


def test_client_logs_in_again_automatically(tmp_path: Path) -> None:
    # Case 27, the client's side.
    server = keydeck_server(tmp_path / "data", flags=[FAST_HASHES])
    with enabled(server) as (_session, root, _u):
        endpoint = Endpoint.parse(f"http://{server.endpoint}")
        client = Client(ClientConfig((endpoint,), user="u", password="up"))
        put = rpc.PutRequest(key=b"a1")
        client.write(lambda stubs: stubs.kv.Put, put, 60)
        root("Auth/UserChangePassword", name="u", password="up")  # invalidates its token
        client.write(lambda stubs: stubs.kv.Put, put, 60)
        client.close()


def test_idle_tokens_expire(tmp_path: Path) -> None:
    """With a token lifetime of zero, every token has expired before its first use (case 25)."""
    server = keydeck_server(tmp_path / "data", flags=[FAST_HASHES, "--auth-token-ttl=0"])
    with enabled(server) as (_session, root, u):
        assert u.outcome("KV/Range", key=b"a") == BAD_TOKEN
        assert root.outcome("KV/Range", key=b"a") == BAD_TOKEN


def test_case_21_jwt_authenticates_and_survives_a_restart(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    flag = f"--auth-token=jwt,sign-method=HS256,priv-key={secret},ttl=10m"
    server = keydeck_server(tmp_path / "data", flags=[FAST_HASHES, flag])
    with enabled(server) as (session, root, u):
        assert u.metadata["token"].count(".") == 2
        assert u.outcome("KV/Put", key=b"a1") == "ok"
        assert u.outcome("KV/Put", key=b"zz") == "permission denied"
        root("Auth/RoleAdd", name="x")
        assert u.outcome("KV/Put", key=b"a1") == OLD
        assert u.outcome("KV/Range", key=b"a1") == OLD
        assert u.outcome("Maintenance/Status") == "ok"
        fresh = session.log_in("u", "up")
        assert fresh.outcome("KV/Put", key=b"a1") == "ok"
        head, body, _ = u.metadata["token"].split(".")
        none = "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0." + body + "."
        for token in (none, f"{head}.{body}.", "x.1"):
            assert session.with_token(token).outcome("KV/Put", key=b"a1") == BAD_TOKEN
        server.terminate()
        server.spawn()  # signed tokens stay valid, because they aren't stored
        reply = fresh.channel.unary_unary("/etcdserverpb.KV/Range")(
            rpc.RangeRequest(key=b"a1").SerializeToString(),
            metadata=tuple(fresh.metadata.items()),
            timeout=60,
            wait_for_ready=True,
        )
        assert rpc.RangeResponse.FromString(reply).count == 1


def test_login_fails_without_a_jwt_signing_key_or_a_token_provider(tmp_path: Path) -> None:
    identity = Authority().issue("signer")
    public, _ = identity.write(tmp_path, "signer")
    flags = {
        f"--auth-token=jwt,sign-method=ES256,pub-key={public}": (
            "auth: token signing attempted with verify-only key"
        ),
        "--auth-token=": "authentication failed, invalid user ID or password",
    }
    for number, (flag, text) in enumerate(flags.items()):
        server = keydeck_server(tmp_path / f"data{number}", flags=[FAST_HASHES, flag])
        with running(server):
            session = AuthSession(server.endpoint)
            session.set_up()
            session.anonymous("Auth/AuthEnable")
            outcome = session.anonymous.outcome("Auth/Authenticate", name="u", password="up")
            assert outcome == text
            session.close()


def test_invalid_auth_token_flag_prevents_the_member_from_starting(tmp_path: Path) -> None:
    server = keydeck_server(tmp_path / "data", flags=["--auth-token=macaroon"])
    server.spawn()
    assert server.wait_exit(120) == 1
    assert "auth: invalid auth options" in server.log()


# Certificates


class TlsMember(ServerProcess):
    """A member that serves clients over TLS and trusts certificates of `authority`."""

    def arguments(self) -> list[str]:
        plain = super().arguments()
        return [a.replace("http:", "https:") if "client-urls" in a else a for a in plain]


def test_case_22_client_certificate_identifies_the_user(tmp_path: Path) -> None:
    authority = Authority()
    ca = tmp_path / "ca.crt"
    ca.write_bytes(authority.certificate)
    served = authority.issue("server", "127.0.0.1", "localhost")
    certificate, key = served.write(tmp_path, "server")
    flags = [
        FAST_HASHES,
        "--client-cert-auth",
        f"--trusted-ca-file={ca}",
        f"--cert-file={certificate}",
        f"--key-file={key}",
    ]
    plain = keydeck_server(tmp_path / "data", flags=flags)
    server = TlsMember(plain.command, plain.data_dir, flags=plain.flags)

    def session_of(client: Identity) -> AuthSession:
        credentials = grpc.ssl_channel_credentials(
            authority.certificate, client.key, client.certificate
        )
        return AuthSession(server.endpoint, credentials)

    def ready() -> bool:
        read = session_of(authority.issue("root"))
        options = {"timeout": 120, "wait_for_ready": True}
        read.anonymous.channel.unary_unary("/etcdserverpb.KV/Range")(
            rpc.RangeRequest(key=b"x").SerializeToString(), **options
        )
        read.close()
        return True

    server.answers = ready  # type: ignore[method-assign]
    with running(server):
        sessions = {name: session_of(authority.issue(name)) for name in ("root", "alice", "eve")}
        root, alice, eve = (sessions[name].anonymous for name in ("root", "alice", "eve"))
        no_password = {"no_password": True}
        for name in ("root", "alice"):
            root("Auth/UserAdd", name=name, options=no_password)
        root("Auth/UserGrantRole", user="root", role="root")
        root("Auth/RoleAdd", name="reader")
        root("Auth/UserGrantRole", user="alice", role="reader")
        sessions["root"].grant("reader", auth_pb2.Permission.READ, b"a")
        root("Auth/UserAdd", name="u", password="up")
        root("Auth/AuthEnable")

        assert alice.outcome("KV/Range", key=b"a") == "ok"
        assert alice.outcome("KV/Put", key=b"a") == "permission denied"
        assert root.outcome("Auth/UserAdd", name="v", password="vp") == "ok"
        assert eve.outcome("KV/Range", key=b"a") == "permission denied"
        assert eve.outcome("Auth/UserList") == "user name not found"
        # A token takes precedence over the certificate, even an invalid one. Through the gateway,
        # the certificate is ignored.
        u = sessions["root"].log_in("u", "up")
        assert u.outcome("KV/Range", key=b"a") == "permission denied"
        bad = Caller(root.channel, {"token": "x.1"})
        assert bad.outcome("KV/Range", key=b"a") == BAD_TOKEN
        gateway = Caller(root.channel, {"grpcgateway-accept": "*/*"})
        assert gateway.outcome("KV/Range", key=b"a") == "user name is empty"
        assert '"level":"fatal"' not in server.log()
        for session in sessions.values():
            session.close()
