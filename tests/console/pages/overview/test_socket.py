"""The overview's WebSocket: authorization, close codes and messages."""

from __future__ import annotations

import asyncio
import threading
from importlib import import_module
from types import SimpleNamespace

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings

from console.models import Account
from console.pages.overview import consumer
from console.web import live
from tests.console.support.accounts import make_account
from tests.console.support.pages import cell
from tests.console.support.sockets import SECONDS_MAX, closed_with, session_of, socket, viewer
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.integration
async def test_overview_socket_sends_updates_to_a_viewer(
    server: ServerProcess, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(consumer, "TICK_SECONDS", 0.01)
    monkeypatch.setattr("console.monitoring.sampler.SHARED_SECONDS", 0.0)
    communicator = socket(await viewer(server))
    await communicator.connect(timeout=SECONDS_MAX)
    assert 'id="state" hx-swap-oob="morph"' in await communicator.receive_from(timeout=SECONDS_MAX)
    revision = await sync_to_async(store.put)(prefix, b"v")
    frame = ""
    async with asyncio.timeout(SECONDS_MAX):
        while cell(frame, "Revision") != [str(revision)]:
            frame = await communicator.receive_from(timeout=SECONDS_MAX)
    await communicator.disconnect(timeout=SECONDS_MAX)


async def test_socket_without_a_session_is_closed_with_4401(server: ServerProcess) -> None:
    await viewer(server)
    assert await closed_with(socket(None)) == 4401
    assert await closed_with(socket("x" * 32)) == 4401


@pytest.mark.parametrize("origin", ["https://evil.example", "http://testserver:81", "null", ""])
async def test_request_from_a_foreign_origin_is_closed_with_4403(
    server: ServerProcess, origin: str
) -> None:
    assert await closed_with(socket(await viewer(server), origin=origin)) == 4403


async def test_socket_without_a_role_is_closed_with_4403(server: ServerProcess) -> None:
    await viewer(server)
    session = await sync_to_async(lambda: session_of(make_account("nobody")))()
    assert await closed_with(socket(session)) == 4403


@pytest.mark.parametrize("path", ["/ws/c/other/overview", "/ws/nothing"])
async def test_unknown_websocket_url_is_closed_with_code_4403(
    server: ServerProcess, path: str
) -> None:
    assert await closed_with(socket(await viewer(server), path)) == 4403


@pytest.mark.parametrize("loss", ["signed out", "role taken", "may not sign in"])
async def test_revoked_role_closes_the_socket(
    server: ServerProcess, monkeypatch, loss: str
) -> None:
    monkeypatch.setattr(live, "RECHECK_SECONDS", 0.05)
    session = await viewer(server)
    communicator = socket(session)
    await communicator.connect(timeout=SECONDS_MAX)

    @sync_to_async
    def revoke_access() -> None:
        if loss == "signed out":
            import_module(settings.SESSION_ENGINE).SessionStore(session).delete()
        elif loss == "role taken":
            Account.objects.get(username="vera").grants.all().delete()
        else:
            Account.objects.filter(username="vera").update(is_active=False)

    await revoke_access()
    message = await communicator.receive_output(timeout=SECONDS_MAX)
    while message["type"] != "websocket.close":
        message = await communicator.receive_output(timeout=SECONDS_MAX)
    assert message["code"] == (4403 if loss == "role taken" else 4401)


async def test_error_in_a_socket_is_logged(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(self: object) -> None:
        raise RuntimeError("planted")

    monkeypatch.setattr(consumer.OverviewConsumer, "run", fail)
    communicator = socket(await viewer(server))
    assert await closed_with(communicator) == live.CLOSE_FAILED
    await communicator.disconnect()
    assert "RuntimeError: planted" in caplog.text


@pytest.mark.integration
async def test_poll_that_hangs_does_not_block_another_socket(server, monkeypatch) -> None:
    def poll_together(cluster):
        both_are_polling.wait(SECONDS_MAX)
        return poll(cluster)

    both_are_polling, poll = threading.Barrier(2), consumer.sampler.poll
    monkeypatch.setattr(consumer, "sampler", SimpleNamespace(poll=poll_together))
    monkeypatch.setattr(consumer, "TICK_SECONDS", 3600)
    session = await viewer(server)
    communicators = [socket(session), socket(session)]
    for communicator in communicators:
        await communicator.connect(timeout=SECONDS_MAX)
    for communicator in communicators:
        assert 'id="state"' in await communicator.receive_from(timeout=SECONDS_MAX)
        await communicator.disconnect(timeout=SECONDS_MAX)
