"""The wheel of `deploy/client` fits into other projects' environments."""

from __future__ import annotations

import json
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from kvserver.testing import running_member
from tests.support.programs.checkout import copy_checkout, run
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.system("release")

UV = Path(sys.executable).with_name("uv")
PROJECT = tomllib.loads((REPOSITORY / "deploy/client/pyproject.toml").read_text())["project"]
OLDEST = [text.replace(">=", "==") for text in PROJECT["dependencies"]]
SESSION = """
import asyncio, pickle
from kvserver.client import AsyncClient, Client, Put

def use(endpoint):
    with Client(endpoint, timeout_seconds=60) as etcd, etcd.watch("key") as events:
        with etcd.lock("lock", ttl_seconds=60) as lock:
            assert etcd.txn([lock.guard], [Put("key", "value")]).succeeded
        assert pickle.loads(pickle.dumps(next(events))).kv == etcd.get("key")
"""
PROJECT_TEST = f"""
import aetcd, django, json, pytest, urllib.request
from kvserver.client import Unavailable
{SESSION}
async def use_both(keydeck):
    async with aetcd.Client(keydeck.host, keydeck.port) as other:
        async with AsyncClient(keydeck.endpoint, timeout_seconds=60) as etcd, etcd.lease(60) as own:
            await etcd.put("key", "ours")
            assert (await other.get(b"key")).value == b"ours"
            assert (await etcd.renew_lease(own.id)).TTL

def test_both_clients(keydeck):
    use(keydeck.endpoint)
    asyncio.run(use_both(keydeck))
    with urllib.request.urlopen(keydeck.endpoint + "/v3/kv/range", b'{{"key": "a2V5"}}') as found:
        assert json.load(found)["kvs"]

def test_restart(keydeck):
    with Client(keydeck.endpoint, timeout_seconds=60) as etcd:
        for value in (b"1", b"2"):
            etcd.put("key", "before")
            keydeck.kill()
            with pytest.raises(Unavailable):
                etcd.with_options(timeout_seconds=2).get("key")
            keydeck.start()
            with etcd.watch("key") as events:
                etcd.put("key", value)
                assert events.get(timeout_seconds=60).kv.value == value
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    checkout = copy_checkout(tmp_path_factory.mktemp("checkout"))
    run(UV, "build", "--wheel", f"--python={sys.executable}", checkout / "deploy/client")
    [built] = checkout.glob("deploy/client/dist/*.whl")
    return built


@pytest.fixture(autouse=True)
def without_checkout(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("PYTHONPATH", "DJANGO_SETTINGS_MODULE", "PYTEST_ADDOPTS"):
        monkeypatch.delenv(name, raising=False)


def install(*requirements: str | Path) -> Path:
    """Return the Python of a new environment in the current directory."""
    run(UV, "venv", f"--python={sys.executable}", "environment")
    run(UV, "pip", "install", "--python=environment", *requirements)
    return Path("environment/bin/python").absolute()


def test_client_needs_only_grpcio_and_protobuf(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        tops = {name.partition("/")[0] for name in archive.namelist()}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"kvserver"}
    python = install(wheel, *OLDEST)
    listed = json.loads(run(UV, "pip", "list", "--quiet", "--format=json", f"--python={python}"))
    assert {package["name"] for package in listed} == {"keydeck-client", "grpcio", "protobuf"}
    with running_member() as member:
        assert run(python, "-c", f"{SESSION}\nuse({member.endpoint!r})") == ""


@pytest.mark.parametrize("others", [["Django==4.2.*", *OLDEST], ["Django"]], ids=["old", "new"])
def test_fixtures_and_client_work_next_to_django_and_aetcd(wheel: Path, others: list[str]) -> None:
    python = install(f"{wheel}[testing]", "pytest", "aetcd", *others)
    Path("test_project.py").write_text(PROJECT_TEST)
    run(python, "-m", "pytest")
