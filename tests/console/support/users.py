"""Requests to a member that has users and roles."""

from __future__ import annotations

from urllib.parse import urlencode

from django.urls import reverse

from console.models import AuditRow
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from tests.console.support.pages import Page, select, states, text_of
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support.servers import ServerProcess


def as_user(member: ServerProcess, name: str, password: str = "pw") -> Client:
    return Client(ClientConfig((member.client_endpoint,), user=name, password=password))


def try_to_disable_auth(member: ServerProcess) -> bool:
    """Try every password that the tests give to root."""
    for password in ("root's", "pw", "new password"):
        client = as_user(member, "root", password)
        try:
            client.write(
                lambda s: s.auth.AuthDisable, rpc_pb2.AuthDisableRequest(), CALL_SECONDS_MAX
            )
            return True
        except CallFailed:
            continue
        finally:
            client.close()
    return False


def url(page: str, /, **query: str) -> str:
    return reverse(page, args=["one"]) + ("?" + urlencode(query) if query else "")


def last_row() -> AuditRow:
    row = AuditRow.objects.first()
    assert row is not None
    return row


def may(member: ServerProcess, name: str, password: str, pick, request) -> bool:
    """Whether the server allows this user's request after a real login."""
    client = as_user(member, name, password)
    try:
        client.write(pick, request, CALL_SECONDS_MAX)
    except CallFailed as error:
        assert error.code is Code.PERMISSION_DENIED
        return False
    finally:
        client.close()
    return True


def put(member: ServerProcess, name: str, key: bytes, password: str = "pw") -> bool:
    return may(member, name, password, lambda s: s.kv.Put, rpc_pb2.PutRequest(key=key))


def get(member: ServerProcess, name: str, key: bytes, password: str = "pw") -> bool:
    return may(member, name, password, lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=key))


def access_of(page: Page, kind: str) -> dict[str, list[str]]:
    """Each listed user or role with its read and its write access."""
    rows = select(page, f"tr[data-kind={kind}]")
    return {text_of(row, "th a"): states(row) for row in rows}
