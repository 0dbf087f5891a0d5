"""A short run of every target with fixed inputs, and proof that the runner notices failures."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.fuzz import runner
from tests.fuzz.choices import Choices
from tests.fuzz.loop import virtual_loop

pytestmark = pytest.mark.integration

SEEDS = [range(3), range(3, 40)]


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("target", runner.TARGETS)
def test_fuzz_target_passes_on_fixed_inputs(target: str, seeds: range, tmp_path: Path) -> None:
    for seed in seeds:
        saved = tmp_path / f"{target}-input"
        saved.write_bytes(runner.random_input(seed))
        try:
            runner.run(target, saved.read_bytes())
        except (Exception, runner.Hang) as error:
            raise AssertionError(f"replay it with: make fuzz INPUT={saved}") from error


async def fail_in_callback(choose: Choices, directory: Path) -> None:
    asyncio.get_running_loop().call_soon(divmod, 1, 0)
    await asyncio.sleep(1)


async def fail_in_task(choose: Choices, directory: Path) -> None:
    await asyncio.wait([asyncio.create_task(asyncio.to_thread(divmod, 1, 0))])


async def hang(choose: Choices, directory: Path) -> None:
    while True:
        pass


async def block_the_loop(choose: Choices, directory: Path) -> None:
    virtual_loop().clock.is_measured = True
    await asyncio.sleep(0)
    end = time.thread_time() + runner.BUSY_SECONDS_MAX
    while time.thread_time() < end:
        pass
    await asyncio.sleep(0)


async def use_memory(choose: Choices, directory: Path) -> None:
    assert b"x" * (runner.GROWTH_BYTES_MAX + 10_000_000)


@pytest.mark.parametrize(
    ("run", "error"),
    [
        (fail_in_callback, ZeroDivisionError),
        (fail_in_task, ZeroDivisionError),
        (hang, runner.Hang),
        (block_the_loop, AssertionError),
        (use_memory, AssertionError),
    ],
)
def test_fuzz_runner_reports_exceptions_hangs_and_exceeded_bounds(
    run: Any, error: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "load", lambda target: SimpleNamespace(run=run))
    if run is hang:
        monkeypatch.setattr(runner, "CPU_SECONDS_MAX", 1)
    with pytest.raises(error):
        runner.run("planted", b"")
