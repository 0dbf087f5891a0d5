"""The current server and console start on data directories that earlier commits wrote.

tests/fixtures/write_data_directory.py creates them.
"""

from __future__ import annotations

import json
import lzma
import os
import re
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.proto import kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvutl.main import run as kvutl
from tests.console.support.serving import ServeProcess
from tests.fixtures.write_data_directory import LEASE, PASSWORD, describe
from tests.support import grpc_stubs as services
from tests.support.members.servers import KEYDECK_COMMAND, keydeck_server, running
from tests.support.programs.etcd_binaries import REPOSITORY

ARCHIVES = sorted((REPOSITORY / "tests" / "fixtures").glob("data-*.tar.xz"))
CALL_SECONDS_MAX = 60


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def old_data(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    data = lzma.decompress(request.param.read_bytes())  # tar would need the program xz
    subprocess.run(("tar", "-x", "-C", tmp_path), input=data, check=True)
    return tmp_path / "data"


@pytest.fixture
def expected(old_data: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((old_data.parent / "expected.json").read_text())
    return found


def test_server_on_a_data_directory_of_an_earlier_release_returns_the_recorded_keys_and_hash(
    old_data: Path, expected: dict[str, Any]
) -> None:
    with (
        running(keydeck_server(old_data / "member", name="keydeck")) as member,
        member.channel() as channel,
    ):
        assert describe(channel) == expected
        kv, auth = services.KVStub(channel), services.AuthStub(channel)
        old = rpc.RangeRequest(key=b"key/01", revision=expected["compact_revision"] - 1)
        with pytest.raises(grpc.RpcError, match="required revision has been compacted"):
            kv.Range(old, timeout=CALL_SECONDS_MAX)
        users = auth.UserGet(rpc.AuthUserGetRequest(name="reader"), timeout=CALL_SECONDS_MAX)
        assert list(users.roles) == ["read-keys"]
        role = auth.RoleGet(rpc.AuthRoleGetRequest(role="read-keys"), timeout=CALL_SECONDS_MAX)
        assert [permission.key for permission in role.perm] == [b"key/"]
        revoke = rpc.LeaseRevokeRequest(ID=LEASE.ID)
        services.LeaseStub(channel).LeaseRevoke(revoke, timeout=CALL_SECONDS_MAX)
        left = kv.Range(rpc.RangeRequest(key=b"leased"), timeout=CALL_SECONDS_MAX)
        assert (left.count, left.header.revision) == (0, expected["revision"] + 1)


def test_kvutl_finds_no_problem_in_a_data_directory_of_an_earlier_release(old_data: Path) -> None:
    assert kvutl(["check", str(old_data / "member")]) == 0


def test_upgraded_console_keeps_its_accounts_connections_and_audit_log(
    old_data: Path, expected: dict[str, Any]
) -> None:
    console = ServeProcess(old_data, member=KEYDECK_COMMAND)
    try:
        console.start()
        assert console.password is None, "an account exists"
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(CookieJar()))

        def page(path: str, **form: str) -> str:
            body = urllib.parse.urlencode(form).encode() if form else None
            try:
                text: str = browser.open(console.base + path, body).read().decode()
            except urllib.error.HTTPError as error:
                pytest.fail(f"{path}: {error}\n{console.output()}")
            return text

        def submit(path: str, **form: str) -> None:
            token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', page(path))[0]
            page(path, csrfmiddlewaretoken=token, **form)

        submit("/login", username="admin", password=PASSWORD)
        # The admin still has to replace the first password.
        submit("/password", current=PASSWORD, new=f"new {PASSWORD}", again=f"new {PASSWORD}")
        keys = [kv_pb2.KeyValue.FromString(bytes.fromhex(kv)).key for kv in expected["keys"]]
        listed = page("/c/local/keys?prefix=")
        assert all(key.decode() in listed for key in keys)
        assert "greeting" in page("/audit")
    finally:
        console.stop()
    code = (
        "from console.encryption import decrypt; from console.models import Cluster;"
        "print(decrypt(Cluster.objects.get(slug='other').etcd_password_encrypted))"
    )
    shell = subprocess.run(
        [sys.executable, "manage.py", "shell", "--verbosity=0", "--command", code],
        cwd=REPOSITORY,
        env={**os.environ, "KEYDECK_DATA_DIR": str(old_data)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert shell.stdout.strip() == PASSWORD
