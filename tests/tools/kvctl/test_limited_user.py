"""`kvctl` as a user who may read `/shop/`, and write only `/shop/dev/`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from kvserver.admin.batches import OPS_MAX
from kvserver.client import Client
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds, wait_until
from tests.tools.cli.calling import Result

pytestmark = pytest.mark.integration

Run = Callable[..., Result]


@pytest.fixture(scope="module", params=kinds("3.4"))
def server(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("limited")
    with running_cluster(request.param, directory, flags=["--bcrypt-cost=4"]) as [one]:
        with one.client() as client:
            client.put("/shop/same", "v")
            for name in ("root", "shop"):
                client.add_role(name)
                client.add_user(name, "pw")
                client.grant_role(name, name)
            client.grant_permission("shop", "read", "/shop/", prefix=True)
            client.grant_permission("shop", "readwrite", "/shop/dev/", prefix=True)
            client.enable_auth()
        yield one


@pytest.fixture
def root(server: ServerProcess) -> Iterator[Client]:
    with Client(server.client_url, user="root", password="pw", timeout_seconds=60) as client:
        yield client


@pytest.fixture
def shop(kvctl: Run) -> Run:
    return partial(kvctl, "--user=shop:pw")


def file_of(*keys: str) -> bytes:
    return "\n".join(json.dumps({"key": key, "value": "v"}) for key in keys).encode()


@pytest.mark.parametrize(
    "command", ["defrag", "user list", "member remove 1", "snapshot save file", "endpoint hashkv"]
)
def test_command_that_needs_root_says_so(shop: Run, command: str, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = shop(*command.split())
    assert result.code != 0 and "needs the role root" in result.err


@pytest.mark.parametrize("command", ["blame /shop/same", "log --prefix /shop/ --since 1h"])
def test_authors_of_own_keys_are_shown_without_addresses(
    shop: Run, root: Client, server: ServerProcess, command: str
) -> None:
    root.put("/other/key", "v")
    root.put("/shop/same", "v")
    result = shop(*command.split(), "-w", "json")
    if not server.is_keydeck:
        assert "only Keydeck members" in result.err
        return
    changes = json.loads(result.out)
    assert changes[0]["user"] == "root" and not any(change["address"] for change in changes)
    assert "hidden address" in shop(*command.split()).out


@pytest.mark.parametrize("command", ["get /shop/same", "export /shop/", "diff /shop/"])
def test_time_is_found_although_other_keys_changed_last(
    shop: Run, root: Client, server: ServerProcess, command: str
) -> None:
    def has_time() -> bool:  # a slow write has none
        root.compact(root.put("/other/key", "v").header.revision)
        result = shop(*command.split(), "--at=now")
        if not server.is_keydeck:
            return "only Keydeck members" in result.err
        assert result.code == 0, result
        return f"Reading revision {root.revision()}," in result.err

    wait_until(has_time, 60, "the time is found")


@pytest.mark.parametrize("command", ["log", "log --prefix /other/", "blame /other/a"])
def test_authors_of_other_keys_are_denied(shop: Run, command: str) -> None:
    result = shop(*command.split())
    assert (result.out, "permission denied" in result.err) == ("", True)
    assert ("kvctl log --prefix" in result.err) == command.startswith("log")


def test_denied_key_is_not_blamed_on_the_role_root(shop: Run) -> None:
    result = shop("put", "/other", "v")
    assert "kvctl user get" in result.err and "root" not in result.err


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_import_with_a_read_only_key_writes_nothing(shop: Run, root: Client, option: str) -> None:
    before = root.revision()
    writable = (f"/shop/dev/{number}" for number in range(OPS_MAX))
    result = shop("import", option, stdin=file_of(*writable, "/shop/same", "/shop/x"))
    assert result.code == (0 if option == "--dry-run" else 1)
    assert "user shop may not write /shop/x" in result.err
    assert ("+ /shop/x" in result.out) == (option == "--dry-run")
    assert root.revision() == before


def test_import_ignores_an_unchanged_read_only_key(shop: Run) -> None:
    assert "1 key stored" in shop("import", "-y", stdin=file_of("/shop/same", "/shop/dev/a")).out


def test_import_checks_the_documents_that_the_user_may_read(shop: Run, root: Client) -> None:
    root.put("/shop/dev/hosts", '["a"]')
    words = ("import", "--prefix=/", "-y")
    refused = shop(*words, stdin=b'{"shop": {"dev": {"hosts": ["a"]}}}')
    assert "JSON document at /shop/dev/hosts" in refused.err
    assert shop(*words, stdin=b'{"shop": {"dev": {"ports": [1, 2]}}}').code == 0
    refused = shop(*words, stdin=b'{"shop": {"dev": {"ports": [1]}}}')
    assert "leave /shop/dev/ports/1 behind" in refused.err


def test_denied_drift_check_is_not_taken_for_drift(shop: Run) -> None:
    words = ("import", "--dry-run", "--exit-code")
    assert shop(*words, stdin=file_of("/shop/new")).code == 1
    assert shop(*words, stdin=file_of("/other/new")).code == 2


def test_undelete_with_a_read_only_key_writes_nothing(shop: Run, root: Client) -> None:
    root.put("/shop/gone", "v")
    root.delete("/shop/gone")
    assert "may not write /shop/gone" in shop("undelete", "--prefix", "/shop/", "-y").err


def test_import_ignores_permissions_while_authentication_is_off(
    shop: Run, root: Client, server: ServerProcess
) -> None:
    root.disable_auth()
    result = shop("import", "-y", stdin=file_of("/other/a"))
    with server.client() as client:
        client.enable_auth()
    assert "1 key stored" in result.out


def test_team_prunes_its_folders_without_reading_their_parent(shop: Run, root: Client) -> None:
    for folder in ("/web/routers/shop/", "/web/services/shop/"):
        root.grant_permission("shop", "readwrite", folder, prefix=True)
        root.put(f"{folder}a", "1")
        root.put(f"{folder}old", "1")
    root.put("/web/routers/billing/a", "1")
    data = b'{"routers": {"shop": {"a": 1}}, "services": {"shop": {"a": 1}}}'
    pruned = ("--prune=/web/routers/shop/", "--prune=/web/services/shop/")
    assert "2 deleted" in shop("import", "--prefix=/web/", *pruned, "--yes", stdin=data).out
    assert [kv.key.decode() for kv in root.iterate("/web/")] == [
        "/web/routers/billing/a",
        "/web/routers/shop/a",
        "/web/services/shop/a",
    ]
