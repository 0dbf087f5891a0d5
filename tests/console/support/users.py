"""Requests to a member that has users and roles."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlencode

from bs4 import BeautifulSoup
from django.test import Client as Browser
from django.urls import reverse

from console.models import AuditRow
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.errors import Code
from tests.console.support.pages import Page, select, states, text_of
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support.members.servers import ServerProcess


def as_user(member: ServerProcess, name: str, password: str = "pw") -> Client:
    config = ClientConfig((member.client_endpoint,), user=name, password=password)
    return Client(config).with_options(timeout_seconds=CALL_SECONDS_MAX)


def try_to_disable_auth(member: ServerProcess) -> bool:
    """Try every password that the tests give to root."""
    for password in ("root's", "pw", "new password"):
        with as_user(member, "root", password) as client, suppress(CallFailed):
            client.disable_auth()
            return True
    return False


def url(page: str, /, **query: str) -> str:
    return reverse(page, args=["one"]) + ("?" + urlencode(query) if query else "")


def last_row() -> AuditRow:
    row = AuditRow.objects.first()
    assert row is not None
    return row


def may(member: ServerProcess, name: str, password: str, call: Callable[[Client], object]) -> bool:
    """Whether the server allows this user's request after a real login."""
    try:
        with as_user(member, name, password) as client:
            call(client)
    except CallFailed as error:
        assert error.code is Code.PERMISSION_DENIED
        return False
    return True


def put(member: ServerProcess, name: str, key: bytes, password: str = "pw") -> bool:
    return may(member, name, password, lambda client: client.put(key, b""))


def get(member: ServerProcess, name: str, key: bytes, password: str = "pw") -> bool:
    return may(member, name, password, lambda client: client.get(key))


def after_scan(browser: Browser, source: str) -> BeautifulSoup:
    """Return the page with this HTML after htmx has finished its reading of the users and roles."""
    page = BeautifulSoup(source, "html.parser")
    htmx = {"HX-Request": "true"}
    while waiting := page.select_one("[data-state=reading]"):
        [progress] = waiting.select("[hx-get]")
        response = browser.get(str(progress["hx-get"]), headers=htmx)
        if response.status_code == 200:
            progress.replace_with(BeautifulSoup(response.text, "html.parser"))
            continue
        assert str(waiting["hx-trigger"]) in response["HX-Trigger"]
        response = browser.get(str(waiting["hx-get"]), headers=htmx)
        [part] = BeautifulSoup(response.text, "html.parser").select(str(waiting["hx-select"]))
        waiting.find_parents(attrs={"data-directory": True})[0].replace_with(part)
    return page


def access_of(page: Page, kind: str) -> dict[str, list[str]]:
    """Each listed user or role with its read and its write access."""
    rows = select(page, f"tr[data-kind={kind}]")
    return {text_of(row, "th a"): states(row) for row in rows}
