"""Runs all checks on random clusters. The package's docstring explains the test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from random import Random
from time import monotonic

import pytest
from django.urls import reverse

from console import encryption
from console.cluster_api import Reader, directory_cache
from console.cluster_api.client_pool import clients
from console.jobs import runner
from console.models import Cluster
from tests.console.model import (
    check_access,
    check_history,
    check_keys,
    check_leases,
    check_watch,
    generate,
)
from tests.console.model.check_writes import check_new_snapshot, check_writes
from tests.console.model.generate import AUTHORS, LIMITED_USER, PASSWORD
from tests.console.model.limits import lower_limits
from tests.console.model.model import Model
from tests.console.model.visitor import HOME, Visitor
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.users import as_user
from tests.support.access.clusters import FAST_HASHES
from tests.support.members.clusters import restore_in_place, running_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.integration

CHECKS = [
    *check_history.CHECKS * 4,  # first, because the other checks make the history longer
    *check_keys.CHECKS * 4,
    *check_watch.CHECKS * 2,
    *check_leases.CHECKS * 2,
    *check_access.CHECKS,
    *[check_writes] * 3,
]
SYSTEM = pytest.mark.system("console")
RUNS = [
    pytest.param(KEYDECK, 0),
    (ETCD, 6),
    *(pytest.param(KEYDECK, seed, marks=SYSTEM) for seed in (*range(1, 6), *range(8, 14))),
    *(pytest.param(ETCD, seed, marks=SYSTEM) for seed in (7, *range(14, 18))),
]


@pytest.fixture
def member(kind: str, tmp_path: Path) -> Iterator[ServerProcess]:
    with running_cluster(kind, tmp_path, flags=[FAST_HASHES]) as [member]:
        yield member


@pytest.fixture
def visitor(member, kind: str, seed: int, user: str, db, monkeypatch) -> Iterator[Visitor]:
    rng = Random(seed)
    model = Model(user)
    keys = generate.random_keys(rng)
    with ExitStack() as stack:
        stack.callback(clients.close)
        with member.client() as anonymous:
            generate.create_users(anonymous, model, rng, keys)
        direct = {
            name: stack.enter_context(as_user(member, name, PASSWORD))
            for name in ("root", LIMITED_USER, *AUTHORS)
        }
        generate.write_history(direct, model, rng, keys)
        Cluster.objects.create(
            slug="one",
            endpoints=member.client_url,
            etcd_user=user,
            etcd_password_encrypted=encryption.encrypt(PASSWORD),
        )
        browser = browser_of(make_account("root"))
        monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
        lower_limits(monkeypatch, rng)
        sees_authors = kind == KEYDECK
        yield Visitor(model, rng, keys, browser, direct[user], direct["root"], sees_authors)


def run(checks: list[Callable[[Visitor], None]], visitor: Visitor) -> None:
    for check in checks:
        try:
            check(visitor)
        except AssertionError as error:
            error.add_note(f"The last request was: {visitor.action}")
            raise


@pytest.mark.parametrize("user", ["root", LIMITED_USER])
@pytest.mark.parametrize(("kind", "seed"), RUNS)
def test_pages_agree_with_the_model(visitor: Visitor) -> None:
    run(CHECKS, visitor)


def write_more(visitor: Visitor, member: ServerProcess) -> None:
    with ExitStack() as stack:
        direct = {name: stack.enter_context(as_user(member, name, PASSWORD)) for name in AUTHORS}
        generate.write_history(direct, visitor.model, visitor.rng, visitor.keys)


@SYSTEM
@pytest.mark.parametrize("changes_id", [False, True])
@pytest.mark.parametrize(("kind", "seed", "user"), [(KEYDECK, 20, "root"), (ETCD, 21, "root")])
def test_pages_agree_with_the_model_after_a_restore(
    visitor: Visitor, member, changes_id: bool, settings, tmp_path, monkeypatch
) -> None:
    """The console sees two histories with the same revisions and auth revisions."""
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    with (tmp_path / "saved.db").open("wb") as file:
        visitor.root.snapshot(file)
    model = deepcopy(visitor.model)
    write_more(visitor, member)
    run([*check_keys.CHECKS, *check_history.CHECKS, *check_leases.CHECKS], visitor)
    run([check_access.check_roles, check_writes], visitor)

    # A bump of one revision leaves the same traces as a large one, but revisions still repeat.
    flags = ["--initial-cluster-token=new", "--bump-revision=1", "--mark-compacted"]
    kept = ["--keep-revisions"] if member.is_keydeck else []
    restore_in_place(member, tmp_path / "saved.db", *(flags if changes_id else kept))
    model.restore(is_bumped=changes_id)
    visitor.model = model
    write_more(visitor, member)
    if changes_id or member.is_keydeck:  # kvutl always gives a lone member a new cluster ID
        wait_until(
            lambda: "Another cluster" in visitor.browser.get(f"{HOME}/keys").text, 60, "noticed"
        )
        form = {"name": "one", "environment": "development", "colour": "teal", "is_replaced": "on"}
        form |= {"endpoints": member.client_url, "etcd_user": "root"}
        assert visitor.browser.post(reverse("edit_cluster", args=["one"]), form).status_code == 302
    with monkeypatch.context() as patch:
        patch.setattr("console.cluster_api.reader.STATUS_SECONDS", 2.0)
        reader = Reader(Cluster.objects.get())
        wait_until(lambda: reader.health().has_quorum, 60, "the console sees a quorum", 0.2)
    monkeypatch.setattr(directory_cache, "monotonic", lambda: monotonic() + 60)
    with as_user(member, "root", PASSWORD) as root:  # etcd doesn't answer calls with an old token
        visitor.client = visitor.root = root
        run([check_access.check_roles, *CHECKS, check_new_snapshot], visitor)
