"""The console of a cluster that `keydeck init` has founded."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core.management import call_command
from django.urls import reverse

from console.cluster_api import Reader, auth
from console.cluster_api.client_pool import clients
from console.domain.alerts import cluster_problems
from console.domain.byte_text import show
from console.encryption import encrypt
from console.jobs import runner
from console.models import LOCAL, Cluster
from console.monitoring.continuous_backup import backup_state
from console.monitoring.sampler import sampler
from console.serving.first_start import register_connection
from kvserver.backup import delete_timeline, init_backup, open_target, save_snapshot
from kvserver.client import Client
from kvserver.testing.ports import free_ports
from tests.backup.helpers import write_series, write_users_files
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import counts, states, text_of, texts
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, wait_until

pytestmark = pytest.mark.integration


def page(name: str) -> str:
    return reverse(name, args=[LOCAL])


@pytest.fixture
def local(cluster: Cluster, settings, tmp_path: Path) -> Cluster:
    with Client(cluster.endpoint_list) as client:
        settings.CLUSTER_ID = f"{client.status().header.cluster_id:x}"
    settings.BACKUP_URL = str(tmp_path / "backup")
    settings.CONSOLE_DIR = tmp_path
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    assert not (cluster.is_from_init or cluster.backup_url)  # only the connection of `serve`
    cluster.slug = LOCAL
    cluster.save()
    return cluster


def test_connection_is_for_production_and_follows_a_restore(db, settings) -> None:
    for settings.CLUSTER_ID in ("abc", "def"):
        register_connection("Keydeck", ["https://10.0.0.1:2379"])
        assert Cluster.objects.get().etcd_cluster_id == settings.CLUSTER_ID
    assert Cluster.objects.get().is_production


def test_reload_gives_a_running_console_new_endpoints(db, settings, monkeypatch) -> None:
    monkeypatch.setattr("os.umask", lambda mask: 0)
    settings.CLUSTER_ID = "abc"
    register_connection("Keydeck", ["https://10.0.0.1:2379"])
    endpoints = ["https://10.0.0.1:2379", "https://10.0.0.2:2379"]
    call_command("serve", "--no-member", f"--endpoints={','.join(endpoints)}", "--reload")
    cluster = Cluster.objects.get()
    assert (cluster.endpoint_list, cluster.etcd_cluster_id) == (endpoints, "abc")


def test_several_timelines_are_reported_until_one_is_left(local: Cluster) -> None:
    target = open_target(local.backup_url)
    write_series(target, 1000, range(7, 8), [7])
    write_series(target, 2000, range(2, 3), [2], timeline=2)
    notice = backup_state(local).found[0]
    assert notice.kind == "new-timeline" and f"kvctl backup delete {target.url} 1`" in notice.text
    delete_timeline(target, 1, 3000)
    assert not backup_state(local).found


def test_users_without_a_copy_are_reported_until_they_are_copied(local: Cluster) -> None:
    target = open_target(local.backup_url)
    series = write_series(target, 1000, range(2, 3), [2])
    write_users_files(target, series, "2@1000 2 3@1001")
    assert "snapshots are failing or too slow" in backup_state(local).found[0].text
    write_users_files(target, series, "2@1000 2 3@1001 3")
    assert not backup_state(local).found


def test_other_cluster_at_a_former_address_is_a_problem(local: Cluster, settings) -> None:
    settings.FORMER_ENDPOINTS = local.endpoint_list
    settings.CLUSTER_ID = "abc"
    local.endpoints = f"http://127.0.0.1:{free_ports(1)[0]}"
    local.save()

    def problems() -> list[str]:
        return [problem.kind for problem in cluster_problems(sampler.poll(local).health)]

    wait_until(lambda: "two-clusters" in problems(), 60, "the problem")


def test_pages_for_members_show_join(local: Cluster, as_admin) -> None:
    with Client(local.endpoint_list) as client:
        [member] = client.list_members().members
    join = "keydeck invite | ssh ADDRESS keydeck join"
    assert texts(as_admin.get(page("add_member")), "main pre") == [join]
    assert as_admin.post(page("add_member")).status_code == 409
    replace = as_admin.get(page("replace_member"), {"member": f"{member.ID:x}"})
    assert texts(replace, "main pre") == [f"{join} --replace {member.name}"]


def test_replace_without_a_chosen_member_lists_a_command_for_each(local: Cluster, as_admin) -> None:
    [row] = sampler.poll(local).health.rows
    shown = as_admin.get(page("replace_member"))
    assert text_of(shown, "h1") == "Replace a member"
    [command] = texts(shown, "main pre")
    assert command.endswith(f"keydeck join --replace {row.member.name}")


@pytest.mark.parametrize(("address", "warns"), [("127.0.0.1", True), ("10.0.0.2", False)])
def test_only_removing_or_replacing_the_console_machine_warns_of_the_lost_console(
    local: Cluster, as_admin, settings, address: str, warns: bool
) -> None:
    settings.CONSOLE_ADDRESS = address
    [row] = sampler.poll(local).health.rows
    chosen = {"member": row.member.hex_id}
    for name, query in (
        ("remove_member", chosen),
        ("replace_member", chosen),
        ("replace_member", {}),
    ):
        assert ("loses-console" in states(as_admin.get(page(name), query))) is warns, name
    assert "loses-console" not in states(as_admin.get(page("add_member")))


@pytest.fixture
def secured(local: Cluster, settings, tmp_path: Path) -> Iterator[Cluster]:
    """A connection with root's certificate, to a member whose authentication is off."""
    authority = Authority()
    root = authority.issue_client("root")
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca, _ = authority.identity.write(tmp_path, "ca")
    flags = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    flags += ["--client-cert-auth", "--bcrypt-cost=4"]
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": root.certificate,
        "tls_key": root.key,
    }
    with running_cluster(KEYDECK, tmp_path, flags=flags, tls=tls) as [server]:
        with server.client() as client:
            settings.CLUSTER_ID = f"{client.status().header.cluster_id:x}"
            client.add_user("root", "unused")
        local.endpoints = server.client_url
        local.tls_ca = authority.certificate.decode()
        local.tls_certificate = root.certificate.decode()
        local.tls_key_encrypted = encrypt(root.key.decode())
        local.save()
        yield local
        clients.close()


ENABLE = {"reason": "it was off by mistake"}


@pytest.mark.parametrize("stored_user", ["", "keydeck-console"])
def test_enabling_authentication_keeps_the_certificate_and_creates_no_user(
    secured: Cluster, as_admin, stored_user: str
) -> None:
    secured.etcd_user = stored_user
    secured.etcd_password_encrypted = encrypt("lost in a restore" if stored_user else "")
    secured.save()
    assert texts(as_admin.get(page("enable_auth")), "[data-state=keeps-all] b") == ["root"]
    assert "auth-on" in states(as_admin.post(page("enable_auth"), ENABLE, follow=True))
    secured.refresh_from_db()
    assert secured.etcd_user == ""
    assert auth.user_names(Reader(secured)) == ["root"]


def test_backup_of_the_service_is_monitored_and_restores_keys(
    local: Cluster, as_admin, store, prefix: bytes, monkeypatch
) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    assert backup_state(local).status == "unknown"
    init_backup(open_target(local.backup_url))
    assert backup_state(local).is_lagging
    revision = store.put(prefix + b"lost", b"1")
    with Client(local.endpoint_list) as client:
        save_snapshot(client, open_target(local.backup_url))
    store.delete(prefix + b"lost")

    assert {"continuous-on", "backup-service"} <= set(states(as_admin.get(page("snapshots"))))
    form = {"source": "continuous", "prefix": show(prefix), "revision": revision}
    assert counts(as_admin.post(page("restore_keys"), form, follow=True))["create"] == 1
    commands = texts(as_admin.get(page("recovery"), {"restore": "all"}), "main pre")
    assert commands[0] == "keydeck restore" and len(commands) == 2


def test_authentication_that_is_off_is_a_problem_only_in_a_cluster_from_init(
    secured: Cluster, as_admin, settings
) -> None:
    def is_reported() -> bool:
        clear_sampler_cache()
        problems = cluster_problems(sampler.poll(secured).health)
        return "auth-disabled" in [problem.kind for problem in problems]

    assert is_reported()
    assert "Authentication is off" in text_of(as_admin.get(page("overview")), "#verdict")
    cluster_id = settings.CLUSTER_ID
    settings.CLUSTER_ID = ""
    assert not is_reported()
    settings.CLUSTER_ID = cluster_id
    as_admin.post(page("enable_auth"), ENABLE)
    assert not is_reported()
