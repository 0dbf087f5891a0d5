"""The list of a cluster's jobs."""

from __future__ import annotations

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.models import Account, Job
from tests.console.support.pages import select, texts

pytestmark = pytest.mark.integration

PAGE = "/c/one/jobs"


def add_job(cluster, account=None) -> Job:
    return Job.objects.create(
        cluster=cluster, account=account, kind="sizes", state="done", heartbeat_at=now()
    )


def listed(page) -> list[int]:
    return [int(link["id"].removeprefix("job-")) for link in select(page, "#jobs th a")]


def test_every_job_is_listed_once_while_new_jobs_start(as_admin, cluster, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.maintenance.views_job_list.PAGE_JOBS", 2)
    jobs = [add_job(cluster).pk for _ in range(5)]
    page = as_admin.get(PAGE)
    seen = listed(page)
    while links := select(page, "a[rel=next]"):
        add_job(cluster)
        page = as_admin.get(links[0]["href"])
        seen += listed(page)
    assert seen == jobs[::-1]


def test_own_jobs_are_found_among_those_of_others(as_admin, cluster) -> None:
    own = add_job(cluster, Account.objects.get())
    add_job(cluster)
    [link] = (a for a in select(as_admin.get(PAGE), ".pills a") if a.get_text() == "Mine")
    assert listed(as_admin.get(link["href"])) == [own.pk]


def test_editor_is_not_offered_the_jobs_of_operators(as_editor, cluster) -> None:
    add_job(cluster)
    page = as_editor.get(PAGE)
    assert page.status_code == 200 and not listed(page)


def test_invalid_position_shows_the_newest_jobs_and_the_error(as_admin, cluster) -> None:
    job = add_job(cluster)
    page = as_admin.get(PAGE, {"before": "x"})
    assert page.status_code == 422 and listed(page) == [job.pk] and texts(page, "[role=alert]")


def test_maintenance_links_to_all_jobs(as_admin, cluster) -> None:
    add_job(cluster)
    assert select(as_admin.get(reverse("maintenance", args=["one"])), f"main a[href='{PAGE}']")
