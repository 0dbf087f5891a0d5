"""Both clients with a certificate, while users and roles change (spec/auth.md §2)."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import grpc
import pytest

from kvserver.admin.fan_out import fan_out
from kvserver.client import CallFailed, Client, Code, Denied, Unavailable
from kvserver.client.transport import Transport
from kvserver.errors import AuthOldRevision
from kvserver.proto import rpc_pb2
from tests.support.access.certificates import Authority
from tests.support.access.clusters import enable_auth
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import kinds

pytestmark = pytest.mark.integration

Options = dict[str, Any]


@pytest.fixture(scope="module", params=kinds())
def users(request, tmp_path_factory) -> Iterator[dict[str, Options]]:
    """The client's arguments for root and for rita, who may only read /pub/."""
    directory = tmp_path_factory.mktemp("auth-changes")
    authority = Authority()
    ca, _ = authority.identity.write(directory, "ca")
    cert, key = authority.issue("member", "127.0.0.1").write(directory, "member")
    flags = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    flags += ["--client-cert-auth=true", "--bcrypt-cost=4"]
    root = authority.issue("root")
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": root.certificate,
        "tls_key": root.key,
    }
    with running_cluster(request.param, directory, flags=flags, tls=tls) as [server]:
        options = {}
        for name in ("root", "rita"):
            cert, key = authority.issue(name).write(directory, name)
            files = {"ca_file": ca, "cert_file": cert, "key_file": key}
            options[name] = {"endpoints": server.client_url, **files}
        with Client(**options["root"]) as client:
            enable_auth(client)
        yield options


def reject_calls(monkeypatch: pytest.MonkeyPatch, count: float) -> list[object]:
    """Reject the next `count` calls as if a role had just changed. Return the list of requests."""
    real = Transport._call
    requests: list[object] = []

    async def call(self, endpoint, method, request, *rest, **named):
        requests.append(request)
        if len(requests) <= count:
            raise CallFailed(Code.INVALID_ARGUMENT, AuthOldRevision.message, "", was_sent=True)
        return await real(self, endpoint, method, request, *rest, **named)

    monkeypatch.setattr(Transport, "_call", call)
    return requests


def test_write_rejected_for_an_old_auth_revision_is_repeated(users, connect, monkeypatch) -> None:
    root = connect(**users["root"])
    root.delete("key")
    requests = reject_calls(monkeypatch, 3)
    root.put("key", "value")
    assert len(requests) == 4
    assert root.get("key").version == 1


def test_old_auth_revision_until_the_deadline_is_unavailable(users, connect, monkeypatch) -> None:
    reject_calls(monkeypatch, float("inf"))
    with pytest.raises(Unavailable, match="is old"):
        connect(**users["root"], timeout_seconds=0.3).get("key")


def test_missing_permission_is_denied_at_once(users, connect, calls: list[str]) -> None:
    with pytest.raises(Denied, match="permission denied"):
        connect(**users["rita"]).put("key", "value")
    assert calls == ["PutRequest"]


def test_old_auth_revision_of_a_fixed_token_is_denied_at_once(users, connect, monkeypatch) -> None:
    requests = reject_calls(monkeypatch, 3)
    with pytest.raises(Denied, match="is old"):
        connect(**users["root"], token="fixed.1").get("key")
    assert len(requests) == 1


def test_fan_out_repeats_a_read_rejected_for_an_old_auth_revision(users, monkeypatch) -> None:
    real = Transport.start_call

    def reject_once(*arguments: Any) -> Future[None]:
        monkeypatch.setattr(Transport, "start_call", real)
        call: Future[None] = Future()
        call.set_exception(OldRevision())
        return call

    monkeypatch.setattr(Transport, "start_call", reject_once)
    read = rpc_pb2.RangeRequest(key=b"key")
    with Client(**users["root"]) as root:
        [result] = fan_out(root, root.config.endpoints, lambda s: s.kv.Range, read, 60)
    assert result.failure is None


class OldRevision(grpc.RpcError):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.INVALID_ARGUMENT

    def details(self) -> str:
        return AuthOldRevision.message
