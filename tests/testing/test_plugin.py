"""The installed pytest plugin, in a project that uses another etcd client."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

WITH_AETCD = """
import asyncio
import sys

import aetcd
import pytest


async def replace(member, value):
    async with aetcd.Client(member.host, member.port) as etcd:
        before = await etcd.get(b"k")
        await etcd.put(b"k", value)
        return before


@pytest.mark.parametrize("repetition", range(3))
def test_member_is_empty(keydeck, repetition):
    assert keydeck.endpoint == f"http://127.0.0.1:{keydeck.port}"
    assert asyncio.run(replace(keydeck, b"1")) is None
    assert asyncio.run(replace(keydeck, b"2")).value == b"1"
    assert "kvserver.proto" not in sys.modules


@pytest.mark.parametrize("keydeck_flags", [["--max-request-bytes=1000"]])
def test_flags(keydeck):
    with pytest.raises(aetcd.ClientError, match="request is too large"):
        asyncio.run(replace(keydeck, bytes(2000)))
"""
NEW_MODULES = """
import sys, pytest
before = set(sys.modules)
import {}
print(*set(sys.modules) - before)
"""


def python(directory: Path, *arguments: str) -> str:
    inherited = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST_", "DJANGO_"))}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=inherited,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_fixtures_work_with_aetcd_under_xdist(tmp_path: Path) -> None:
    (tmp_path / "test_project.py").write_text(WITH_AETCD)
    assert "4 passed" in python(tmp_path, "-m", "pytest", "-n", "2")


def test_plugin_imports_no_other_module(tmp_path: Path) -> None:
    imported = python(tmp_path, "-c", NEW_MODULES.format("kvserver.testing.plugin")).split()
    assert sorted(imported) == ["kvserver", "kvserver.testing", "kvserver.testing.plugin"]


def test_harness_imports_only_the_standard_library(tmp_path: Path) -> None:
    imported = python(tmp_path, "-c", NEW_MODULES.format("kvserver.testing.cluster")).split()
    others = {name for name in imported if name.partition(".")[0] not in sys.stdlib_module_names}
    assert {name for name in others if not name.startswith("kvserver.testing")} == {
        "kvserver",
        "kvserver.platform",
        "kvserver.platform.system",
    }
