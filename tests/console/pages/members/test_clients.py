"""The page of connected clients, on Keydeck and on etcd."""

from __future__ import annotations

import re
import threading
from urllib.parse import unquote

import pytest
from django.template.loader import render_to_string
from django.urls import reverse

from console.domain.roles import Role
from console.models import AuditRow
from console.monitoring.sampler import sampler
from console.pages.overview.context import live_context
from kvserver.client.resumable_watch import Progress, ResumableWatch
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import make_account
from tests.console.support.pages import states, texts
from tests.console.support.store import Store
from tests.support.members.servers import ServerProcess

pytestmark = [pytest.mark.integration, pytest.mark.django_db, pytest.mark.also_on_etcd]
PAGE = reverse("clients", args=["one"])
KEYS = reverse("busiest_keys", args=["one"])


def test_clients_page_is_offered_only_for_keydeck(cluster, server: ServerProcess) -> None:
    live = live_context(cluster, make_account("ada", cluster, Role.OPERATOR), sampler.poll(cluster))
    assert (PAGE in render_to_string("overview/_live.html", live)) == server.is_keydeck


def test_clients_and_watches_are_listed_and_a_watch_can_be_cancelled(
    as_admin, server: ServerProcess, store: Store, prefix
) -> None:
    page = as_admin.get(PAGE).text
    if not server.is_keydeck:
        assert "unsupported" in states(page)
        return
    assert ">keydeck-console<" in page
    create = rpc_pb2.WatchCreateRequest(key=prefix, range_end=prefix[:-1] + b"0")
    follow = iter(ResumableWatch(store.client.transport, create, start=store.revision() + 1))
    assert isinstance(next(follow), Progress)
    pages = {
        address: as_admin.get(PAGE, {"address": unquote(address)}).text
        for address in re.findall(r'\?address=([^"]+)"', as_admin.get(PAGE).text)
    }
    [found] = [page for page in pages.values() if f"under {prefix.decode()}" in page]
    [link] = re.findall(r'href="([^"]*watch=[^"]*)"', found)
    end = link.replace("&amp;", "&")
    assert "cancels-watch" in states(as_admin.get(end))
    assert as_admin.post(end).status_code == 302
    row = AuditRow.objects.get()
    assert (row.action, row.outcome) == ("cancel watch", "done")
    assert row.command.startswith("kvctl ")
    assert as_admin.post(end).status_code >= 400


def test_clients_page_counts_the_requests_of_the_busiest_keys(
    as_admin, server: ServerProcess, store: Store, prefix
) -> None:
    waiting = as_admin.get(KEYS).text
    assert "counting" in states(waiting)
    is_over = threading.Event()

    def read() -> None:
        while not is_over.wait(0.05):
            store.get(prefix + b"busy")
            store.client.range(prefix + b"busy", prefix + b"busy\0")
            store.client.range(b"\0")

    reader = threading.Thread(target=read)
    reader.start()
    try:
        response = as_admin.get(KEYS, {"count": ""})
    finally:
        is_over.set()
        reader.join()
    is_counted = server.is_keydeck
    assert ("unsupported" in states(response)) is not is_counted
    assert (f"{prefix.decode()}busy</a>" in response.text) is is_counted
    assert texts(response, "tbody th").count(f"{prefix.decode()}busy") == is_counted
    assert "\\x00" not in response.text


def test_console_is_listed_after_the_other_clients(as_admin, server: ServerProcess) -> None:
    if not server.is_keydeck:
        assert "unsupported" in states(as_admin.get(PAGE))
        return
    with server.client() as quiet:
        quiet.get("key")
        listed = as_admin.get(PAGE).context["connected"]
    is_console = [client.agent.startswith("keydeck-console") for client in listed]
    assert is_console == sorted(is_console) and set(is_console) == {False, True}
