"""The overview's WebSocket. Sends the state of the cluster every two seconds."""

from __future__ import annotations

import asyncio

from channels.db import database_sync_to_async
from django.template.loader import render_to_string

from console.models import Account
from console.monitoring.sampler import Poll, sampler
from console.pages.overview.context import live_context
from console.web.live import LiveConsumer, account_of

TICK_SECONDS = 2.0


class OverviewConsumer(LiveConsumer):
    async def run(self) -> None:
        while account := await database_sync_to_async(account_of)(self.session_key):
            # Poll in a separate thread, so that a cluster that hangs doesn't block other sockets.
            poll = await database_sync_to_async(sampler.poll, thread_sensitive=False)(self.cluster)
            await self.send(await database_sync_to_async(self._render)(account, poll))
            await asyncio.sleep(TICK_SECONDS)

    def _render(self, account: Account, poll: Poll) -> str:
        context = live_context(self.cluster, account, poll)
        return render_to_string("overview/_live.html", context | {"oob": True})
