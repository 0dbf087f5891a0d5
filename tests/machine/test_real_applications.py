"""kube-apiserver and Patroni on a cluster of `keydeck init`, set up as the guide says."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.machine.containers import Container, Site
from tests.machine.production_guide import Reader, recipe
from tests.support.members.servers import wait_until
from tests.support.programs.tools import PATRONI_VERSION, kubernetes_programs, newest_patroni

pytestmark = pytest.mark.system("first-year")

LOG = "journalctl -u patroni"
SQL = "psql -h 127.0.0.1 -U postgres -c"
PRIMARY = "the leader with the lock"
REPLICA = "a secondary, and following a leader"
PATRONI_SETTINGS = """
restapi: {listen: "0.0.0.0:8008", connect_address: "ADDRESS:8008"}
bootstrap: {dcs: {ttl: 30}, initdb: [no-sync]}
postgresql:
  listen: 0.0.0.0:5432
  connect_address: ADDRESS:5432
  data_dir: /var/lib/postgresql/data
  bin_dir: /usr/lib/postgresql/15/bin
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with closing(Site(tmp_path_factory.mktemp("site"))) as site:
        reader = Reader()
        reader.install(site)
        m1, _, _ = map(site.new_machine, (1, 2, 3))
        reader.type_block(m1, "keydeck init")
        yield site


def wait_for(machine: Container, command: str, text: str) -> None:
    wait_until(lambda: text in machine.attempt(command).stdout, 240, f"{command}: {text}", 1)


def test_api_server_becomes_ready_and_compacts(site: Site) -> None:
    m1 = site.machines[1]
    node = site.new_machine(7)
    on_member, on_node, flags = recipe("Kubernetes")
    m1.run(f"{on_member}scp -r kubernetes 10.0.0.7:")
    node.run(on_node)
    shutil.copy(kubernetes_programs() / "kube-apiserver", node.root / "usr/bin")
    node.run(
        "openssl genrsa -out sa.key\n"
        f"systemd-run --same-dir kube-apiserver {' '.join(flags.split())} "
        "--etcd-compaction-interval=2s --advertise-address=10.0.0.7 --authorization-mode=RBAC "
        "--service-account-key-file=sa.key --service-account-signing-key-file=sa.key "
        "--service-account-issuer=https://kubernetes --service-cluster-ip-range=10.96.0.0/16"
    )
    wait_for(node, "curl -k https://localhost:6443/readyz?verbose", "readyz check passed")
    revision = json.loads(m1.run("kvctl put key value -w json"))["header"]["revision"]
    wait_for(m1, f"kvctl get key --rev {revision}", "has been compacted")
    node.destroy()


def test_patroni_keeps_its_primary_while_members_fail_and_users_change(site: Site) -> None:
    debian, replica, newest = map(site.new_machine, (4, 5, 6))
    shutil.copytree(newest_patroni(), newest.root / "opt/patroni")
    roles = {debian: PRIMARY, replica: REPLICA, newest: PRIMARY}
    on_member, on_node, settings = recipe("Patroni")
    site.machines[1].run(on_member)
    for node, role in roles.items():
        address = f"10.0.0.{node.name.removeprefix('m')}"
        scope = "newest" if node is newest else "debian"
        own = f"scope: {scope}\nname: {node.name}{PATRONI_SETTINGS.replace('ADDRESS', address)}"
        site.machines[1].run(f"scp -r patroni {address}:")
        node.run(on_node)
        node.run("cat > /etc/patroni/config.yml", own + settings)
        node.run("systemctl set-environment PYTHONPATH=/opt/patroni; systemctl start patroni")
        wait_for(node, LOG, role)
    assert PATRONI_VERSION in newest.run("curl -s localhost:8008")
    before = leader_keys(site.machines[1])

    def check_primaries(event: str) -> None:
        since = f"--since @{time.time():.6f}"
        for node, role in roles.items():
            wait_for(node, f"{LOG} {since}", role)
            assert "demot" not in node.attempt(LOG).stdout.lower(), node.run(LOG)
        debian.run(f"{SQL} 'create table {event} ()'")
        wait_for(replica, f"{SQL} 'table {event}'", "(0 rows)")

    frozen = member_in_use(debian)
    site.machines[frozen].run("systemctl kill --signal=STOP keydeck")
    wait_until(lambda: member_in_use(debian) != frozen, 240, "Patroni uses another member", 1)
    check_primaries("frozen_member")
    site.machines[frozen].run("systemctl kill --signal=CONT keydeck")

    for number in (1, 2, 3):
        site.machines[number].run("systemctl restart keydeck")
    check_primaries("rolling_restart")

    site.machines[1].run("keydeck certificate shop --prefix /shop/")
    check_primaries("new_user")

    lost = member_in_use(newest)
    survivor = site.machines[lost % 3 + 1]
    site.machines[lost].destroy()
    site.new_machine(lost)
    survivor.run(f"keydeck invite | ssh 10.0.0.{lost} keydeck join --replace m{lost}")
    check_primaries("replaced_member")
    assert leader_keys(survivor) == before


def member_in_use(node: Container) -> int:
    """Return the number of the member to which the Patroni on `node` sends its requests."""
    return int(re.findall(r"Selected new etcd server \S+(\d):2379", node.attempt(LOG).stdout)[-1])


def leader_keys(member: Container) -> list[object]:
    """Return the lock of each Patroni, with its lease and its revisions."""
    commands = [f"kvctl get /service/{scope}/leader -w json" for scope in ("debian", "newest")]
    return [json.loads(member.run(command))["kvs"] for command in commands]
