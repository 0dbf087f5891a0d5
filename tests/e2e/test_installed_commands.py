"""Every command does its work as users get it: installed from a wheel with compiled modules.

Compiled code checks types at run time and has no ordinary classes, and an installation has only the
declared dependencies and files. Tests in the checkout notice none of that. Options and errors are
tested there.
"""

from __future__ import annotations

import ast
import json
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from urllib.request import urlopen

import click
import pytest

from console.main import COMMANDS
from kvserver import __version__, operator
from kvserver.operator import backups, continuous_backup, manifests, restores, transfer
from kvserver.platform.compiled import MODULES
from kvserver.proto.rpc_pb2 import AlarmRequest
from kvserver.testing.ports import free_port, free_ports
from kvserver.tools.kvctl.cluster.check import PERF_SECONDS
from kvserver.tools.kvctl.main import kvctl
from kvserver.tools.kvutl.main import kvutl
from tests.support.grpc_stubs import MaintenanceStub
from tests.support.kubernetes.apiserver import api_server
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.installation import installed_programs
from tests.support.programs.shell import POLL_SECONDS, SECONDS_MAX, Shell
from tests.support.programs.tools import kubernetes_programs

POD = "{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: default}}"
CLUSTER = """
apiVersion: keydeck.dev/v1alpha1
kind: EtcdCluster
metadata: {name: demo}
spec: {replicas: 1, image: keydeck}
"""


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with Shell(installed_programs(), tmp_path) as opened:
        yield opened


def test_every_command_and_script_has_a_case() -> None:
    """A case is a call of a `Shell` method in this file."""
    scripts = dict(_operator_scripts())
    cases = [
        ast.unparse(node)
        for node in ast.walk(ast.parse(Path(__file__).read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("shell.")
    ]
    text = "\n".join([*cases, *scripts.values()])
    wanted = [
        *_commands(kvctl, "kvctl"),
        *_commands(kvutl, "kvutl"),
        *(f"keydeck {name}" for name in COMMANDS),
        *_commands(transfer.main, transfer.__name__),
        *scripts,
    ]
    assert scripts
    assert [name for name in wanted if not re.search(rf"{name}(?![\w-])", text)] == []


def _commands(command: click.Command, name: str) -> Iterator[str]:
    if isinstance(command, click.Group):
        for word in command.commands:
            yield from _commands(command.commands[word], f"{name} {word}")
    else:
        yield name


def _operator_scripts() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each script that the operator runs in a pod."""
    for module in pkgutil.iter_modules(operator.__path__):
        for name, value in vars(import_module(f"{operator.__name__}.{module.name}")).items():
            if name.endswith("SCRIPT"):
                yield f"{module.name}.{name}", value


def test_installed_modules_are_compiled(shell: Shell) -> None:
    names = [
        f"kvserver.{package.replace('/', '.')}.{name}"
        for package, names in MODULES.items()
        for name in names.split()
    ]
    code = f"for name in {names}: print(__import__('importlib').import_module(name).__file__)"
    files = shell.run("python", r"(?s).*", stdin=code).splitlines()
    assert len(files) == len(names)
    assert all(file.startswith(str(shell.programs.parent)) for file in files), files
    assert all(file.endswith(".so") for file in files), files
    assert json.loads(shell.serve("data").http_get("/version"))["build"] == "compiled"


def test_commands_without_a_cluster(shell: Shell) -> None:
    version = re.escape(__version__)
    shell.run("kvserver --version", version)
    shell.run("keydeck --version", version)
    shell.run("kvctl version", version)
    shell.run("kvutl version", version)
    shell.run("kvctl help", "make-mirror")
    shell.run("kvutl help", "salvage")
    shell.run("kvctl options", "--endpoints")
    shell.run("kvctl completion bash", "complete .*kvctl")
    shell.run("kvutl completion bash", "complete .*kvutl")
    shell.run("kvctl guide restore", "kvutl snapshot restore")
    shell.run("kvctl guide alerts.yaml", "groups:")
    shell.run("kvctl guide dashboard.json", "panels")


def test_keys_and_their_history(shell: Shell) -> None:
    shell.serve("data")
    shell.run("kvctl put app/color red", "^OK$")
    shell.run("kvctl edit app/color", EDITOR="sed -i s/red/blue/")
    shell.run("kvctl get app/color", "^blue$")
    shell.run("kvctl txn", "^SUCCESS$", stdin='value("app/color") = "blue"\n\nput app/size 3\n\n\n')
    shell.run("kvctl tree", "app/.*2")
    shell.run("kvctl export app/ > keys.json")
    shell.run("kvctl del app/color", "^1$")
    shell.run("kvctl history app/color", r"(?s)blue.*red")
    shell.run("kvctl diff app/ --from-rev 2", "app/size")
    shell.run("kvctl undelete app/color --yes && kvctl get app/color", "^blue$")
    shell.run("kvctl put app/size 4 && kvctl import keys.json --yes && kvctl get app/size", "^3$")
    shell.run("kvctl blame app/color", r"127\.0\.0\.1")
    shell.run("kvctl log", "app/size")
    shell.run("kvctl compaction 3", "compacted revision 3")


def test_leases_locks_and_elections(shell: Shell) -> None:
    shell.serve("data")
    lease = shell.run("kvctl lease grant 600", r"lease (\w+) granted")
    shell.run("kvctl lease list", lease)
    shell.run(f"kvctl lease timetolive {lease}", r"TTL\(600s\)")
    shell.start(f"kvctl lease keep-alive {lease}").wait_for(r"keepalived with TTL\(600\)")
    shell.run("kvctl lock job printenv ETCD_LOCK_KEY", "^job/")
    candidate = shell.start("kvctl elect leader first")
    candidate.wait_for("^first$")
    shell.run("kvctl locks", "leader")
    candidate.interrupt()
    shell.run(f"kvctl lease revoke {lease}", "revoked")


def test_watches_clients_and_mirrors(shell: Shell) -> None:
    mirror = shell.serve("mirror")
    shell.serve("data")
    watch = shell.start("kvctl watch color")
    address = shell.repeat("kvctl clients list", r"^(127\S+) .* 1$")
    shell.run("kvctl put color red")
    watch.wait_for("^PUT\ncolor\nred$")
    number = shell.run(f"kvctl clients list {address}", r"watch (\d+/\d+)")
    shell.run(f"kvctl clients cancel-watch {address} {number}", "Cancelled")
    assert watch.wait() == 5
    shell.start("kvctl watch color")
    address = shell.repeat("kvctl clients list", r"^(127\S+) .* 1$")
    shell.run(f"kvctl clients disconnect {address}", "Disconnected")

    shell.start(f"kvctl make-mirror {mirror.endpoint}")
    shell.repeat("kvctl get color", "^red$", ETCDCTL_ENDPOINTS=mirror.client_url)


def test_users_and_roles(shell: Shell) -> None:
    shell.serve("data")
    shell.run("kvctl user add root:first", "User root created")
    shell.run("kvctl user passwd root --interactive=false", "Password updated", stdin="second\n")
    shell.run("kvctl role add app", "Role app created")
    shell.run("kvctl role grant-permission app read color", "Role app updated")
    shell.run("kvctl role get app", "color")
    shell.run("kvctl role list", "^app$")
    shell.run("kvctl user grant-role root root", "Role root is granted")
    shell.run("kvctl user get root", "Roles: root")
    shell.run("kvctl user list", "^root$")
    shell.run("kvctl auth enable", "Authentication Enabled")
    shell.run("kvctl auth status", "Authentication Status: true", ETCDCTL_USER="root:second")
    shell.run("kvctl auth export", "root", ETCDCTL_USER="root:second")
    access = "{roles: {}, users: {ann: [app]}}"
    shell.run("kvctl auth import - --yes", "2 changes applied", access, ETCDCTL_USER="root:second")
    shell.run("kvctl user last-used ann", "not seen since", ETCDCTL_USER="root:second")
    shell.run("kvctl auth disable", "Authentication Disabled", ETCDCTL_USER="root:second")
    shell.run("kvctl user revoke-role root root", "Role root is revoked")
    shell.run("kvctl role revoke-permission app color", "revoked")
    shell.run("kvctl role delete app", "Role app deleted")
    shell.run("kvctl user delete root", "User root deleted")


def test_members_are_added_changed_and_removed(shell: Shell) -> None:
    first, second = shell.serve("first"), shell.member("second", name="second")
    second.allocate_ports()
    old = shell.run("kvctl member list", r"^(\w+), started, default")
    shell.run(f"kvctl member update {old} --peer-urls={first.peer_url}", "updated")
    new = shell.run(
        f"kvctl member add second --learner --peer-urls={second.peer_url}", r"Member +(\w+) added"
    )
    second.initial_cluster = f"default={first.peer_url},second={second.peer_url}"
    second.flags = ["--initial-cluster-state=existing"]
    second.spawn()
    shell.repeat(f"kvctl member promote {new}", "promoted")
    second.wait_ready()
    shell.repeat(f"kvctl move-leader {new}", "Leadership transferred")
    shell.repeat(f"kvctl member remove {old}", "removed", ETCDCTL_ENDPOINTS=second.client_url)


def test_maintenance_and_diagnosis(shell: Shell) -> None:
    member = shell.serve("data")
    shell.run("kvctl endpoint health", "is healthy")
    shell.run("kvctl endpoint status", f"^{member.client_url}, .* true, false")
    shell.run("kvctl top", "default")
    shell.run("kvctl defrag", "Finished defragmenting")
    with member.channel() as channel:
        alarm = AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
        MaintenanceStub(channel).Alarm(alarm, timeout=SECONDS_MAX)
    shell.run("kvctl alarm list", "NOSPACE")
    shell.run("kvctl alarm disarm", "NOSPACE")
    doctor = shell.start("kvctl doctor")  # fails if this machine is slow or its disk is full
    doctor.wait()
    doctor.find("quorum")
    shell.run("kvctl downgrade validate 3.6", "validate success")
    shell.run("kvctl downgrade enable 3.6", "enable success")
    shell.run("kvctl downgrade cancel", "cancel success")


def test_load_checks(shell: Shell) -> None:
    shell.serve("data")
    perf = shell.start("kvctl check perf")  # takes a minute, and fails if this machine is slow
    datascale = shell.start("kvctl check datascale")
    perf.wait(PERF_SECONDS + SECONDS_MAX)
    datascale.expect_success()
    datascale.find("^PASS: Approximate system memory used")
    perf.find(r"\A(PASS|FAIL): Throughput .*\n.*Slowest request .*\n.*Stddev .*\n(PASS|FAIL)$")


def test_snapshots_are_saved_and_restored(shell: Shell) -> None:
    shell.serve("data")
    shell.run("kvctl put color red")
    digest = shell.run("kvctl endpoint hashkv", r", (\d+), 2")
    shell.run("kvctl snapshot save first.db", "Snapshot saved")
    shell.run("kvutl snapshot save second.db --endpoints $ETCDCTL_ENDPOINTS", "Snapshot saved")
    shell.run("kvutl snapshot status first.db", r"^\w+, 2, ")
    shell.run("kvutl snapshot verify second.db", "can be restored, up to revision 2")
    shell.run("kvutl hashkv first.db", f"^{digest}, 2")
    shell.run("kvutl compact first.db -o small.db && kvutl hashkv small.db", f"^{digest}, 2")
    shell.run("kvutl snapshot restore first.db")
    shell.serve("default.etcd")
    shell.run("kvctl get color", "^red$")


def test_continuous_backup_restores_the_newest_state(shell: Shell) -> None:
    shell.serve("data")
    shell.run("kvctl backup init backup", "Initialized")
    runner = shell.start("kvctl backup run backup")
    runner.wait_for("stored a snapshot")
    shell.run("kvctl put color red")
    shell.repeat("kvctl backup list backup", "revisions 1 to 2")
    runner.interrupt()
    shell.run("kvutl snapshot restore backup", "restored revision 2")
    shell.run("kvctl backup verify backup", "state of .* 1 key")
    shell.run("kvctl backup download backup newest.db", "Revision 2 saved")
    shell.run("kvctl get color --backup backup", "^red$")
    shell.run("kvctl backup delete backup 2 2>&1 || true", "there is no timeline 2")

    shell.serve("default.etcd")
    shell.run("kvctl get color", "^red$")


def test_files_of_a_stopped_member_are_read_and_rewritten(shell: Shell) -> None:
    member = shell.serve("data")
    shell.run("kvctl put color red")
    member.terminate()
    shell.run("kvutl check data", "up to revision 2\nOK$")
    shell.run("kvutl buckets data", "^key$")
    shell.run("kvutl keys data meta", "^consistent_index$")
    shell.run("kvutl get data cluster clusterVersion", r"^3\.\d+\.0$")
    shell.run("kvutl stats data", r"^key +1 ")
    shell.run("kvutl dump-db list-bucket data", "^key$")
    shell.run("kvutl dump-db iterate-bucket data key", "color.*red")
    shell.run("kvutl dump-db scan-keys data 1", "color.*red")
    shell.run("kvutl dump-db hash data", r"Hash: \d+")
    shell.run("kvutl dump-logs data", "put:.*color")
    shell.run("kvutl defrag --data-dir data")
    shell.run("kvutl migrate --to etcd --data-dir data && kvutl stats data", "^bbolt database")
    shell.run("kvutl migrate --to keydeck --data-dir data && kvutl stats data", "^LMDB database")
    shell.run("kvutl salvage data -o salvaged", "Nothing is lost")
    shell.serve("salvaged")
    shell.run("kvctl get color", "^red$")


def test_kubernetes_objects_are_read_from_a_cluster_and_its_files(shell: Shell) -> None:
    member, key = shell.serve("data"), "/registry/pods/default/web"
    shell.run("kvctl kubernetes encode > pod && kvutl kubernetes decode < pod", "name: web", POD)
    shell.run("kvutl kubernetes encode > pod && kvctl kubernetes decode < pod", "name: web", POD)
    shell.run(f"kvctl put {key} < pod")
    shell.run("kvctl kubernetes get pods", "^web ")
    shell.run("kvctl kubernetes analyze", "(?i)pod")
    member.terminate()
    shell.run("kvutl kubernetes get data pods", "^web ")
    shell.run("kvutl kubernetes analyze data", "(?i)pod")
    shell.run(f"kvutl kubernetes extract data -k {key}", "name: web")
    shell.run("kvutl kubernetes checksum data", r"checksum: \w+")


def test_console_serves_pages_and_resets_a_password(shell: Shell) -> None:
    client, peer, port = free_ports(3)
    ports = f"--client-port={client} --peer-port={peer} --console-port={port}"
    serve = shell.start(f"keydeck serve {ports}")
    serve.wait_for("Ctrl-C stops it")
    with urlopen(f"http://127.0.0.1:{port}", timeout=SECONDS_MAX) as page:
        style = re.findall(r'href="(/\S+\.css)\S*"', page.read().decode())[0]
    with urlopen(f"http://127.0.0.1:{port}{style}", timeout=SECONDS_MAX) as file:
        assert file.headers.get_content_type() == "text/css"
    shell.run("kvctl put color red", "^OK$", ETCDCTL_ENDPOINTS=f"127.0.0.1:{client}")
    shell.run("keydeck reset-password", r"Temporary password for admin: \S+")
    serve.interrupt()


def test_console_runs_without_a_member_as_in_the_chart(shell: Shell) -> None:
    url, port = shell.serve("data").client_url, free_port()
    serve = shell.start(f"keydeck serve --no-member --endpoints={url} --console-port={port}")
    serve.wait_for("Ctrl-C stops it")
    with urlopen(f"http://127.0.0.1:{port}", timeout=SECONDS_MAX) as page:
        assert b"Keydeck" in page.read()
    serve.interrupt()


def test_operator_scripts_save_restore_and_convert_a_snapshot(shell: Shell) -> None:
    shell.serve("data")
    shell.run("kvctl put color red")
    shell.variables |= {"RESULT": "result", "TIME": "", "FLAGS": ""}
    shell.run(backups.SCRIPT, URL="backups/daily", DIRECTORY="daily", KEEP="3")
    saved = json.loads((shell.directory / "result").read_text())
    shell.run(restores.SCRIPT, URL="backups", FILE=saved.pop("file"), DATA="restored")
    result = json.loads((shell.directory / "result").read_text())
    restored = shell.serve("restored")
    cluster_id = int(shell.run("kvctl endpoint status -w json", r'"cluster_id":(\d+)'))
    assert result == saved | {"clusterID": f"{cluster_id:x}"}
    shell.run("kvctl get color", "^red$")
    restored.terminate()
    marker = shell.directory / "restored/member/forced"
    marker.touch()
    shell.run('sh -c "$SCRIPT" restored recovering', SCRIPT=manifests.RECOVER_SCRIPT)
    assert not marker.exists()
    shell.run('sh -c "$SCRIPT" restored', SCRIPT=manifests.CONVERT_SCRIPT)
    shell.run("kvutl stats restored", "^bbolt database")


def test_operator_scripts_run_and_restore_a_continuous_backup(shell: Shell) -> None:
    def on_loopback(script: str) -> str:
        return re.sub(rf"([\d.]+|\$host):{continuous_backup.METRICS_PORT}", metrics, script)

    metrics = f"127.0.0.1:{free_port()}"
    shell.serve("data")
    shell.run("kvctl put color red")
    shell.variables["MAY_INITIALIZE"] = "1"
    runner = shell.start(on_loopback(continuous_backup.SCRIPT), URL="backup", KEEP="24h")
    shell.repeat('python -c "$CODE"', CODE=on_loopback(continuous_backup.READINESS_SCRIPT))
    runner.interrupt()
    shell.variables |= {"RESULT": "result", "TIME": "", "FLAGS": ""}
    shell.run(restores.SCRIPT, URL="backup", FILE="", DATA="restored")
    shell.serve("restored")
    shell.run("kvctl get color", "^red$")


@pytest.mark.system("kubernetes")
def test_operator_creates_the_first_pod_of_a_cluster(shell: Shell) -> None:
    programs = kubernetes_programs()
    with api_server(programs, shell.directory / "kubernetes", [shell.serve("data")]) as plane:
        plane.kubectl("create", "-f", str(REPOSITORY / "deploy/chart/crds"))
        plane.kubectl("wait", "--for=condition=Established", "--timeout=2m", "crd", "--all")
        (shell.directory / "cluster.yaml").write_text(CLUSTER)
        plane.kubectl("create", "-f", str(shell.directory / "cluster.yaml"))
        ports = f"--listen=127.0.0.1 --metrics-port={free_port()}"
        running = shell.start(
            f"python -m kvserver.operator --kubeconfig={plane.kubeconfig} {ports}",
            KEYDECK_IMAGE="keydeck",
        )
        running.wait_for("this operator is active")
        wait_until(
            lambda: "demo-" in plane.kubectl("get", "pods"), SECONDS_MAX, "a pod", POLL_SECONDS
        )
        running.interrupt()
