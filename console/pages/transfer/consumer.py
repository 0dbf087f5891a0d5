"""The WebSocket that sends the progress of an import or rollback job to the job's page."""

from __future__ import annotations

from typing import ClassVar

from console.domain.roles import Role
from console.models import Job
from console.pages.maintenance.consumer import JobConsumer
from console.pages.transfer.job_context import fragment


class KeyJobConsumer(JobConsumer):
    needs: ClassVar[Role] = Role.EDITOR

    def html_of(self, job: Job) -> str:
        return fragment(job) if job.lane == Job.Lane.KEYS else ""
