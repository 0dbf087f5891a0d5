"""The overview's WebSocket. Sends the changed HTML fragments every two seconds."""

from __future__ import annotations

import asyncio

from channels.db import database_sync_to_async

from console.models import Account
from console.monitoring.sampler import sampler
from console.pages.overview.context import fragments, live_context, table
from console.web.live import LiveConsumer, account_of

TICK_SECONDS = 2.0


class OverviewConsumer(LiveConsumer):
    async def run(self) -> None:
        previous: dict[str, str] = {}
        while account := await database_sync_to_async(account_of)(self.session_key):
            current, whole_table = await database_sync_to_async(self._render)(account)
            await self._send_changes(previous, current, whole_table)
            previous = current
            await asyncio.sleep(TICK_SECONDS)

    def _render(self, account: Account) -> tuple[dict[str, str], str]:
        context = live_context(self.cluster, account, sampler.poll(self.cluster))
        return fragments(context), table(context)

    async def _send_changes(
        self, previous: dict[str, str], current: dict[str, str], whole_table: str
    ) -> None:
        """Send the fragments that have changed, or the whole table if the membership has
        changed."""
        changed = {name: html for name, html in current.items() if previous.get(name) != html}
        if previous.keys() != current.keys():
            changed = {n: html for n, html in changed.items() if not n.startswith("member-")}
            changed["member-rows"] = whole_table
        # Send table rows separately, because an HTML parser drops rows that follow other content.
        for in_table in (False, True):
            message = [h for n, h in changed.items() if n.startswith("member-") is in_table]
            if message:
                await self.send("\n".join(message))
