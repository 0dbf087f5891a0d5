"""Jobs that end before their request does, and a folder of keys."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from console.jobs import runner


@pytest.fixture(autouse=True)
def inline_jobs(settings, tmp_path, monkeypatch) -> None:
    settings.CONSOLE_DIR, settings.SNAPSHOT_DIR = tmp_path, tmp_path / "snapshots"
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))


@pytest.fixture
def put(store, prefix) -> Callable[..., int]:
    """Puts one value under the test's prefix for each word of `names`; returns the revision."""

    def put(names: str, value: bytes = b"v") -> int:
        return store.put_all({prefix + name.encode(): value for name in names.split()})

    return put
