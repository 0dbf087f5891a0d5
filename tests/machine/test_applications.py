"""`keydeck certificate` with a real member, and SECURITY.md's recipe for an application's leak."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
import requests
from cryptography import x509

from kvserver.admin.access import deleted_users
from kvserver.admin.health.doctor_checks import examine
from kvserver.client import CallFailed, Client, Denied
from kvserver.machine.addresses import client_urls
from kvserver.tls.authority import new_authority
from tests.machine.local_system import KILLED, LocalSystem
from tests.support.clients.gateway_client import b64
from tests.support.tiers import require_root

pytestmark = pytest.mark.integration

SHOP = "certificate shop --prefix /shop/"
BOTH_KINDS = pytest.mark.parametrize("option", ["", "--password"])


@pytest.fixture
def member(m1: LocalSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalSystem:
    monkeypatch.chdir(tmp_path)
    m1.keydeck(f"init {m1.address}")
    return m1


def files_in(directory: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(directory).iterdir()}


def put_as(member: LocalSystem, name: str, key: str = "/shop/a") -> None:
    """Write a key with the files in the directory `name`."""
    options = {"cert_file": f"{name}/tls.crt", "key_file": f"{name}/tls.key"}
    if password := files_in(name).get("password"):
        options |= {"user": name, "password": password.decode()}
    with Client(client_urls([member.address]), ca_file=f"{name}/ca.crt", **options) as client:
        client.put(key, "1")


def test_user_gets_only_its_prefix_until_root_is_requested(member) -> None:
    member.keydeck(f"{SHOP} --dry-run")
    assert not Path("shop").exists()
    member.keydeck(SHOP)
    put_as(member, "shop")
    with pytest.raises(Denied):
        put_as(member, "shop", "/shopping")
    for name in ("shop", "kube"):
        member.keydeck(f"certificate {name} --root")
        put_as(member, name, "/shopping")


def test_certificate_expires_with_the_ca_and_doctor_warns_of_that(m1, tmp_path, monkeypatch):
    monkeypatch.setattr("kvserver.tls.authority.AUTHORITY_SECONDS", 10 * 86400)
    m1.keydeck(f"init {m1.address}")
    m1.keydeck(f"{SHOP} -o {tmp_path}/shop")
    files = files_in(f"{tmp_path}/shop")
    ca, own = (x509.load_pem_x509_certificate(files[name]) for name in ("ca.crt", "tls.crt"))
    assert own.not_valid_after_utc == ca.not_valid_after_utc
    with m1.client() as client:
        assert examine(client, 60).has_finding("certificate-expiring")


@BOTH_KINDS
def test_repeated_command_changes_no_secret(member, option) -> None:
    member.keydeck(f"{SHOP} {option}")
    before = files_in("shop")
    member.keydeck(f"{SHOP} {option} --prefix /more/")
    member.keydeck(f"{SHOP} {option} -o other")
    assert files_in("shop") == before
    assert files_in("other").keys() == {"ca.crt", "tls.crt", "tls.key"}
    put_as(member, "shop", "/more/a")
    for name in before.keys() & {"tls.key", "password"}:
        assert Path("shop", name).stat().st_mode & 0o777 == 0o600


def test_command_that_is_killed_after_any_change_continues(member, monkeypatch) -> None:
    def kill_after(name: str) -> None:
        call = getattr(Client, name)

        def killed(*arguments, **options) -> None:
            call(*arguments, **options)
            raise SystemExit(KILLED)

        monkeypatch.setattr(Client, name, killed)

    for name in ("add_user", "add_role", "grant_role", "grant_permission"):
        kill_after(name)
        code, _ = member.attempt(f"{SHOP} --password")
        assert code == KILLED
    member.keydeck(f"{SHOP} --password")
    put_as(member, "shop")


@BOTH_KINDS
def test_leaked_secret_is_refused_after_the_recipe_and_after_a_restore(member, option) -> None:
    def delete_user() -> None:
        put_as(member, "shop")
        with member.client() as client:
            client.delete_user("shop")
        member.refuses(f"{SHOP} {option} -o new", "would work again")
        with pytest.raises(CallFailed, match=r"permission denied|authentication failed"):
            put_as(member, "shop")

    member.keydeck(f"{SHOP} {option}")
    with member.client() as client, open("backup.db", "wb") as file:
        client.snapshot(file)
    delete_user()
    successor = f"certificate shop2 --prefix /shop/ {option}"
    member.refuses(f"{successor} -o shop", "another user")
    member.keydeck(successor)
    put_as(member, "shop2")
    assert dict(files_in("shop").items() & files_in("shop2").items()).keys() == {"ca.crt"}

    member.power_off()
    member.keydeck("restore backup.db --yes")
    delete_user()


def test_name_of_a_deleted_user_without_a_prefix_is_refused_too(member) -> None:
    with member.client() as client:
        client.add_user("imported", None)
        member.keydeck("certificate imported")
        member.keydeck("certificate kube --root")
        for name in ("imported", "kube"):
            client.delete_user(name)
            member.refuses(f"certificate {name} --root -o new", "would work again")


def test_marked_name_is_refused_until_the_user_is_added_on_purpose(member) -> None:
    with member.client() as client:
        client.add_user("shop", None)
        deleted_users.delete_user(client, "shop")
        member.refuses(SHOP, "the user shop was deleted")
        client.add_user("shop", None)
    member.keydeck(SHOP)
    put_as(member, "shop")


def test_secrets_in_the_directory_are_never_adopted(member) -> None:
    planted = new_authority("", time.time() - 9 * 365 * 86400)
    Path("shop").mkdir(mode=0o755)
    Path("shop/ca.crt").write_bytes(member.machine.state.authorities.client.certificate)
    Path("target").write_text("known")
    Path("shop/password").symlink_to("../target")
    member.refuses(SHOP, "a password that")
    member.keydeck(f"{SHOP} --password")
    assert Path("target").read_text() == "known" != Path("shop/password").read_text()

    Path("shop/tls.key").write_bytes(planted.key)
    Path("shop/tls.crt").write_bytes(planted.certificate)
    member.keydeck(SHOP)
    assert files_in("shop")["tls.key"] != planted.key
    put_as(member, "shop")


def test_directory_that_others_can_write_is_refused(member) -> None:
    Path("open/inner").mkdir(mode=0o755, parents=True)
    Path("link").symlink_to("open/inner")
    for mode in (0o775, 0o757):
        Path("open").chmod(mode)
        for output in ("open", "open/new", "link"):
            member.refuses(f"{SHOP} -o {output}", "another account can change")
    assert not Path("open/new").exists()
    Path("open").chmod(0o1777)  # like /tmp
    member.refuses(f"{SHOP} -o open", "another account can change")
    member.keydeck(f"{SHOP} -o open/new")


def test_directory_that_appears_after_the_checks_is_refused(member, monkeypatch) -> None:
    def plant_and_run(steps) -> None:
        Path("shop").mkdir()
        Path("shop").chmod(0o777)
        for step in steps:
            step.run()

    monkeypatch.setattr("kvserver.machine.main.run_steps", plant_and_run)
    member.refuses(SHOP, "another account can change")


@pytest.mark.system("host")
def test_directory_or_link_of_another_account_is_refused_unless_it_ran_sudo(member, monkeypatch):
    require_root("files of another account")
    Path("home").mkdir(mode=0o755)
    Path("link").symlink_to(".")
    for name in ("home", "link"):
        os.lchown(name, 4321, 4321)
        for output in (name, f"{name}/shop"):
            member.refuses(f"{SHOP} -o {output}", "another account can change")
    monkeypatch.setenv("SUDO_UID", "4321")
    member.keydeck(f"{SHOP} -o home/shop")


def test_certificate_alone_gives_the_users_access_at_the_json_gateway(member) -> None:
    member.keydeck(SHOP)

    def put(key: bytes, **headers: str) -> int:
        return requests.post(
            f"{client_urls([member.address])}/v3/kv/put",
            json={"key": b64(key)},
            headers=headers,
            verify="shop/ca.crt",
            cert=("shop/tls.crt", "shop/tls.key"),
        ).status_code

    assert put(b"/shop/a") == 200
    assert put(b"/bank/a") == 403
    assert put(b"/shop/a", Authorization="invalid") == 401
    assert put(b"/shop/a", Origin="https://page.test") == 403


def test_imported_user_keeps_its_password_and_its_roles_are_shown(member) -> None:
    with member.client() as client:
        client.add_user("shop", "old")
        client.grant_role("shop", "root")
        client.add_role("shop")
        client.grant_permission("shop", "read", "/bank/", prefix=True)
    output = member.keydeck(SHOP)
    assert "role root, which grants full access" in output
    assert "role 'shop', which grants read access to the prefix '/bank/'" in output
    assert "existing password" in output
    response = requests.post(
        f"{client_urls([member.address])}/v3/auth/authenticate",
        json={"name": "shop", "password": "old"},
        verify="shop/ca.crt",
        cert=("shop/tls.crt", "shop/tls.key"),
    )
    assert response.json()["token"]


def test_invalid_or_conflicting_arguments_are_refused(member) -> None:
    member.refuses("certificate shop", "there is no user shop")
    member.refuses("certificate 'member m1' --root", "not a valid name")
    member.refuses("certificate root", "Keydeck itself uses")
    member.refuses("certificate shop --prefix ''", "--prefix is empty")
    member.refuses(f"{SHOP} --root", "either --root or --prefix")
    member.keydeck(SHOP)
    for name in ("mail", "chat"):
        member.keydeck(f"certificate {name} --prefix /{name}/ --password")
    member.refuses("certificate shop --password", "authenticates with a certificate")
    member.refuses("certificate mail --root", "has a password")
    member.refuses("certificate mail -o shop", "another user")
    member.refuses("certificate mail -o chat", "a password that")
    Path("mail/ca.crt").write_text("another CA")
    member.refuses("certificate mail", "don't belong to this cluster")
    with member.client() as client:
        client.grant_role("mail", "shop")
    member.refuses("certificate shop --prefix /more/", "mail has the role shop too")
