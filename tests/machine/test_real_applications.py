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
PATRONI_SETTINGS = """
name: db
restapi: {listen: "0.0.0.0:8008", connect_address: "db:8008"}
bootstrap: {dcs: {ttl: 30}, initdb: [no-sync]}
postgresql:
  listen: 127.0.0.1:5432
  connect_address: db:5432
  data_dir: /var/lib/postgresql/data
  bin_dir: /usr/lib/postgresql/15/bin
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


def test_patroni_keeps_its_primary_while_a_member_is_replaced(site: Site) -> None:
    m1 = site.machines[1]
    # A token expires on the members that a client doesn't use, normally after five minutes.
    for number in (1, 2, 3):
        site.machines[number].run(
            "echo ETCD_AUTH_TOKEN_TTL=25 >> /etc/keydeck/server.env; systemctl restart keydeck"
        )
    nodes = {"debian": site.new_machine(8), "newest": site.new_machine(9)}
    shutil.copytree(newest_patroni(), nodes["newest"].root / "opt/patroni")
    on_member, on_node, settings = recipe("Patroni")
    m1.run(f"{on_member}scp -r patroni 10.0.0.8:\nscp -r patroni 10.0.0.9:")
    settings = settings.replace("PASSWORD", m1.run("cat patroni/password"))
    for scope, node in nodes.items():
        node.run(on_node)
        node.run("cat > /etc/patroni/config.yml", f"scope: {scope}{PATRONI_SETTINGS}{settings}")
        node.run("systemctl set-environment PYTHONPATH=/opt/patroni; systemctl start patroni")
    for node in nodes.values():
        wait_for(node, LOG, "the leader with the lock")
    assert PATRONI_VERSION in nodes["newest"].run("curl -s localhost:8008")
    before = leader_keys(m1)

    for node in nodes.values():  # each Patroni loses the member that it uses
        number = int(re.findall(r"Selected new etcd server \S+(\d):2379", node.run(LOG))[-1])
        survivor = site.machines[number % 3 + 1]
        site.machines[number].destroy()
        site.new_machine(number)
        survivor.run(f"keydeck invite | ssh 10.0.0.{number} keydeck join --replace m{number}")
        wait_for(node, f"{LOG} --since @{time.time():.0f}", "the leader with the lock")
        node.run("psql -h 127.0.0.1 -U postgres -c 'create table orders ()'")
        assert leader_keys(survivor) == before
    # Debian's version may restart PostgreSQL, as the guide says: it doesn't sign in again when a
    # member rejects the token of a lease renewal.
    assert "demot" not in nodes["newest"].run(LOG).lower()


def leader_keys(member: Container) -> list[object]:
    """Return the lock of each Patroni, with its lease and its revisions."""
    commands = [f"kvctl get /service/{scope}/leader -w json" for scope in ("debian", "newest")]
    return [json.loads(member.run(command))["kvs"] for command in commands]
