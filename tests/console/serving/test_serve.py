"""`manage.py serve`: the first start, its files, password and ports, stopping and restarting."""

from __future__ import annotations

import os
import re
import signal
import socket
import sqlite3
import stat
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from console.domain.accounts.throttle import FREE_ATTEMPTS
from console.serving.ports import taken
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_ports
from tests.console.support.serving import ServeProcess
from tests.support import grpc_stubs as services
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, KEYDECK, PROGRAMS, kinds, program
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

ATTEMPTS_MAX = 20


@pytest.fixture(params=[KEYDECK])
def served(request, tmp_path: Path):
    process = ServeProcess(tmp_path / "data", member=program(request.param))
    yield process
    process.stop()


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("served", kinds(), indirect=True)
def test_serve_creates_its_files_at_the_first_start_and_reuses_them(served: ServeProcess) -> None:
    served.start()
    data = served.data_dir
    password = served.password
    assert password and "no alert recipients" in served.output()
    assert mode(data) == 0o700
    for name in ("secret-key", "encryption-key", "console.sqlite3"):
        assert mode(data / "console" / name) == 0o600
    secret = (data / "console" / "secret-key").read_text()
    with sqlite3.connect(data / "console" / "console.sqlite3") as database:
        rows = database.execute("select username, is_admin, password from console_account")
        [(name, is_admin, stored)] = rows.fetchall()
        clusters = database.execute("select name, endpoints from console_cluster").fetchall()
    database.close()
    assert (name, is_admin) == ("admin", 1)
    assert stored.startswith("argon2")
    assert clusters == [("local", served.client_url)]

    member = served.member_pid()
    assert served.stop() == 0
    assert not Path(f"/proc/{member}").exists(), "the member outlived the console"
    assert "Stopped." in served.output()

    served.start()
    assert served.password is None, "the password is printed once only"
    assert (data / "console" / "secret-key").read_text() == secret
    assert urllib.request.urlopen(served.base + "/login").status == 200
    assert served.stop(signal.SIGINT) == 0


def test_console_exits_although_a_thread_is_blocked(tmp_path: Path) -> None:
    script = (
        "from threading import Event, Thread; Thread(target=Event().wait).start();"
        "from console.main import main; main()"
    )
    flags = ["--no-member", "--endpoints=http://127.0.0.1:1"]
    command = [sys.executable, "-c", script]
    process = ServeProcess(tmp_path / "data", flags=flags, command=command, directory=REPOSITORY)
    process.start()
    try:
        assert process.stop() == 0
    finally:
        process.kill()


def test_rejected_certificate_is_not_logged_as_corruption(tmp_path: Path) -> None:
    authority = Authority()
    ca, _ = authority.identity.write(tmp_path, "ca")
    cert, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    Authority().issue("foreign").write(tmp_path, "tls")
    flags = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    tls = {
        "tls_ca": ca.read_bytes(),
        "tls_certificate": cert.read_bytes(),
        "tls_key": key.read_bytes(),
    }
    with running_cluster(KEYDECK, tmp_path, flags=flags, tls=tls) as [member]:
        process = ServeProcess(
            tmp_path / "data",
            flags=["--no-member", f"--endpoints={member.client_url}"],
            environment={"KEYDECK_CLUSTER_CERTIFICATES": str(tmp_path)},
        )
        process.spawn()
        try:
            process.wait_until(lambda: member.log().count("rejected connection") >= 3)
        finally:
            process.kill()
    assert "Corruption detected" not in process.output()


def ports_ten_apart(count: int) -> tuple[int, int]:
    """Find a free client and peer port such that the ports 10 and 20 higher are free too."""
    span = 10 * (count - 1) + 2
    for _ in range(ATTEMPTS_MAX):
        ports = free_ports(span)
        if ports[-1] - ports[0] == span - 1:
            return ports[0], ports[1]
    raise AssertionError("one of them is always taken")


def test_serve_with_three_members_continues_after_its_members_exit(tmp_path: Path) -> None:
    # This is what `make cluster` runs.
    process = ServeProcess(tmp_path / "data", flags=["--members=3"])
    process.client_port, process.peer_port = ports_ten_apart(3)
    urls = [f"http://127.0.0.1:{process.client_port + 10 * number}" for number in range(3)]
    try:
        process.start()
        assert process.password
        assert f"Cluster   {', '.join(urls)}" in process.output()
        assert '"level"' not in process.output()
        assert '"level"' in (process.data_dir / "logs" / "keydeck-3.log").read_text()
        names = ["keydeck-1", "keydeck-2", "keydeck-3"]
        # Each publishes its name after its start.
        process.wait_until(lambda: names_at(urls[2]) == names)
        assert urllib.request.urlopen(process.base + "/login").status == 200
        pids = process.member_pids()
        os.kill(pids[1], signal.SIGKILL)
        process.wait_until(
            lambda: "keydeck-2 exited unexpectedly with status -9" in process.output()
        )
        assert urllib.request.urlopen(process.base + "/login").status == 200
        process.wait_until(lambda: is_written(urls[0]))
        # A user who restarts the members one by one ends all the original processes.
        os.kill(pids[0], signal.SIGTERM)
        os.kill(pids[2], signal.SIGTERM)
        process.wait_until(lambda: process.output().count("the console keeps running") == 3)
        assert urllib.request.urlopen(process.base + "/login").status == 200
    finally:
        assert process.stop() == 0
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)
    with process.database() as database:
        rows = database.execute("select name, endpoints from console_cluster").fetchall()
    assert rows == [("local", "\n".join(urls))]


def names_at(url: str) -> list[str]:
    """The member names that the member at `url` lists; empty without a leader."""
    with grpc.insecure_channel(url.removeprefix("http://")) as channel:
        request = rpc.MemberListRequest(linearizable=True)
        try:
            found = services.ClusterStub(channel).MemberList(request, timeout=10)
        except grpc.RpcError:
            return []
    return sorted(member.name for member in found.members)


def is_written(url: str) -> bool:
    """Whether a put succeeds. It fails during the election if the killed member was the leader."""
    with grpc.insecure_channel(url.removeprefix("http://")) as channel:
        put = rpc.PutRequest(key=b"two", value=b"of three")
        try:
            services.KVStub(channel).Put(put, timeout=10)
        except grpc.RpcError:
            return False
    return True


def has_ended(pid: int) -> bool:
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError:
        return True


def test_killing_serve_ends_the_member_and_the_console(served: ServeProcess) -> None:
    served.start()
    pids = [served.member_pid(), served.console_pid()]
    served.kill()
    served.wait_until(lambda: all(map(has_ended, pids)))


def test_killed_console_is_restarted_and_the_member_continues(served: ServeProcess) -> None:
    served.start()
    member, console = served.member_pid(), served.console_pid()
    os.kill(console, signal.SIGKILL)
    served.wait_until(lambda: served.output().count("Ctrl-C stops it.") == 2)
    assert "the console exited with status -9; restarting it" in served.output()
    assert urllib.request.urlopen(served.base + "/login").status == 200
    assert served.console_pid() != console
    assert served.member_pid() == member
    assert served.stop() == 0


def test_parallel_sign_ins_are_throttled_and_bounded_in_memory(tmp_path: Path) -> None:
    # Of sixty parallel attempts, none fails because the database is locked, and few are hashed.
    flags = ["--no-member", "--endpoints=http://127.0.0.1:1"]
    process = ServeProcess(tmp_path / "data", flags=flags)
    process.start()
    try:
        with urllib.request.urlopen(process.base + "/login") as answer:
            cookie = answer.headers["Set-Cookie"].partition(";")[0]
            page = answer.read().decode()
        token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', page)[0]

        def guess(number: int) -> int:
            form = {"csrfmiddlewaretoken": token, "username": "admin", "password": f"guess{number}"}
            body = urllib.parse.urlencode(form).encode()
            request = urllib.request.Request(process.base + "/login", body, {"Cookie": cookie})
            try:
                return urllib.request.urlopen(request).status
            except urllib.error.HTTPError as error:
                return error.code

        with ThreadPoolExecutor(60) as pool:
            answers = Counter(pool.map(guess, range(60)))
        assert set(answers) == {401, 429}
        # On a slow machine, the first delays end during the test. Each is twice the previous one.
        assert FREE_ATTEMPTS <= answers[401] < FREE_ATTEMPTS + 5
        assert process.console_peak_bytes() < 400 * 2**20
    finally:
        process.stop()


def test_serve_exits_when_its_only_member_fails(served: ServeProcess) -> None:
    served.start()
    served.kill_member()
    assert served.wait() == 1
    assert "the member exited unexpectedly" in served.output()


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    process = ServeProcess(tmp_path / "data", member=program(ETCD))
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        process.client_port = taken.getsockname()[1]
        process.spawn()
        assert process.wait() == 1
    assert f"127.0.0.1:{process.client_port} is in use" in process.output()
    assert "--client-port" in process.output()
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--no-member"], "--no-member needs --endpoints"),
        (["--endpoints=http://h:1"], "--endpoints requires --no-member"),
        (["--no-member", "--endpoints=ftp://h"], "use http:// or https://"),
        (["--console-host=192.0.2.1"], "Can't listen on 192.0.2.1:"),
    ],
)
def test_serve_rejects_unusable_options_with_an_explanation(
    tmp_path: Path, flags, message: str
) -> None:
    process = ServeProcess(tmp_path / "data", flags=flags)
    process.spawn()
    assert process.wait() == 1
    assert message in process.output()


def test_member_that_fails_to_start_is_reported(tmp_path: Path) -> None:
    member = tmp_path / "member.py"
    member.write_text("raise SystemExit('the disk is missing')")
    process = ServeProcess(tmp_path / "data", member=[sys.executable, str(member)])
    process.spawn()
    assert process.wait() == 1
    assert "the member exited with status" in process.output()
    assert "the disk is missing" in process.output()


def test_cluster_starts_although_one_member_ends_at_its_start(tmp_path: Path) -> None:
    """A member that was removed does so."""
    member = tmp_path / "member.sh"
    member.write_text(f'[ $1 = --name=keydeck-1 ] || exec "{PROGRAMS}/kvserver" "$@"')
    process = ServeProcess(tmp_path / "data", member=["sh", str(member)], flags=["--members=3"])
    process.client_port, process.peer_port = ports_ten_apart(3)
    try:
        process.start()
        assert process.output().count("keydeck-1 exited because it was stopped or removed") == 1
        assert "The end of" not in process.output()
    finally:
        assert process.stop() == 0


def test_production_settings_pass_the_deployment_check(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "manage.py", "check", "--deploy", "--fail-level=WARNING"],
        cwd=REPOSITORY,
        env=os.environ | {"KEYDECK_HTTPS": "1", "KEYDECK_DATA_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "no issues" in done.stdout


def test_no_migration_is_missing(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "manage.py", "makemigrations", "--check", "--dry-run"],
        cwd=REPOSITORY,
        env=os.environ | {"KEYDECK_DATA_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_port_counts_as_taken_only_while_in_use(family: socket.AddressFamily, host: str) -> None:
    with socket.create_server((host, 0), family=family) as listener:
        port = listener.getsockname()[1]
        assert taken(host, port)
    assert not taken(host, port)


def test_child_processes_import_nothing_from_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "kvserver.py").write_text("open('imported', 'w')")
    command = (sys.executable, str(REPOSITORY / "manage.py"))
    served = ServeProcess(tmp_path / "data", command=command, directory=tmp_path)
    try:
        served.start()
    finally:
        served.stop()
        assert not (tmp_path / "imported").exists()
