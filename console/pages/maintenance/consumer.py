"""The WebSocket of a job's page. Sends the status whenever it has changed."""

from __future__ import annotations

import asyncio

from channels.db import database_sync_to_async

from console.domain.roles import Role
from console.models import Job
from console.pages.maintenance.job_context import fragment
from console.web.live import LiveConsumer, account_of
from console.web.visibility import visible_jobs

TICK_SECONDS = 1.0


class JobConsumer(LiveConsumer):
    needs = Role.OPERATOR

    async def run(self) -> None:
        before = ""
        while True:
            html = await database_sync_to_async(self._html)()
            if html and html != before:
                await self.send(html)
            before = html
            await asyncio.sleep(TICK_SECONDS)

    def _html(self) -> str:
        pk = self.scope["url_route"]["kwargs"]["job"]
        job = visible_jobs(self.cluster, account_of(self.session_key)).filter(pk=pk).first()
        return self.html_of(job) if job else ""

    def html_of(self, job: Job) -> str:
        return fragment(job)
