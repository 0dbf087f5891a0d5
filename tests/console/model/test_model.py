"""Runs all checks on random clusters. The package's docstring explains the test."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from random import Random

import pytest

from console import encryption
from console.cluster_api.client_pool import clients
from console.jobs import runner
from console.models import Cluster
from tests.console.model import check_access, check_history, check_keys, check_leases, generate
from tests.console.model.check_writes import check_writes
from tests.console.model.generate import AUTHORS, LIMITED_USER, PASSWORD
from tests.console.model.limits import lower_limits
from tests.console.model.model import Model
from tests.console.model.visitor import Visitor
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.users import as_user
from tests.support.access.clusters import FAST_HASHES
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, KEYDECK

CHECKS = [
    *check_keys.CHECKS * 4,
    *check_history.CHECKS * 4,
    *check_leases.CHECKS * 2,
    *check_access.CHECKS,
    *[check_writes] * 3,
]
SYSTEM = pytest.mark.system("console")
RUNS = [
    *(pytest.param(KEYDECK, seed) for seed in range(2)),
    *(pytest.param(KEYDECK, seed, marks=pytest.mark.integration) for seed in range(2, 6)),
    *(pytest.param(ETCD, seed, marks=pytest.mark.integration) for seed in range(6, 8)),
    *(pytest.param(KEYDECK, seed, marks=SYSTEM) for seed in range(8, 14)),
    *(pytest.param(ETCD, seed, marks=SYSTEM) for seed in range(14, 18)),
]


@pytest.fixture
def visitor(kind: str, seed: int, user: str, db, tmp_path, monkeypatch) -> Iterator[Visitor]:
    rng = Random(seed)
    model = Model(user)
    keys = generate.random_keys(rng)
    with ExitStack() as stack:
        [member] = stack.enter_context(running_cluster(kind, tmp_path, flags=[FAST_HASHES]))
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
        sees_authors = kind == KEYDECK and model.is_root
        yield Visitor(model, rng, keys, browser, direct[user], direct["root"], sees_authors)


@pytest.mark.parametrize("user", ["root", LIMITED_USER])
@pytest.mark.parametrize(("kind", "seed"), RUNS)
def test_pages_agree_with_the_model(visitor: Visitor) -> None:
    for check in CHECKS:
        try:
            check(visitor)
        except AssertionError as error:
            error.add_note(f"The last request was: {visitor.action}")
            raise
