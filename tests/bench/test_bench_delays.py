"""Runs the delay benchmarks on a Keydeck member, without comparing it with etcd."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from bench import requests
from bench.channel import run_until
from bench.connection import ReplyFailed
from bench.delays import connected, long_operations, watch_during_large_responses
from bench.measures import QUICK, Run
from bench.report import ROWS
from bench.targets import Target, keydeck_target
from kvserver.proto import rpc_pb2 as rpc

pytestmark = pytest.mark.processes


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Target]:
    member = keydeck_target(tmp_path / "data")
    member.start()
    yield member
    member.stop()


def test_every_delay_benchmark_result_has_a_row_in_the_report(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The benchmarks also verify the events and deletions that they cause."""
    monkeypatch.setattr("bench.delays.AFTER_OPERATION_SECONDS", 0.1)
    run = Run(replace(QUICK, watch_puts=3, deleted_keys=6000))
    for measure in (watch_during_large_responses, long_operations):
        assert measure(run, target).values.keys() <= ROWS.keys()


def test_benchmark_channel_raises_an_error_when_a_call_fails(target: Target) -> None:
    with connected([target]) as channels:
        channels[0].call(requests.PUT, rpc.PutRequest())
        with pytest.raises(ReplyFailed, match="key is not provided"):
            run_until(channels, lambda: False)
