"""`kvctl auth import` on Keydeck and on etcd, with authentication enabled."""

from __future__ import annotations

import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Event

import pytest
import yaml

from kvserver.client import CallFailed, Client
from kvserver.errors import Code
from kvserver.limits import AUTH_NAME_BYTES_MAX
from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.tools.kvctl.access import auth_files
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import ETCD, KEYDECK, kinds, program
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

SHOP = """\
roles:
  shop:
  - {permission: readwrite, prefix: /shop/}
users:
  checkout: [shop]
"""
NOTHING = "roles: {}\nusers: {}\n"
DRIFT_CHECK = ("--prune", "--dry-run", "--exit-code")


class Cluster:
    """Runs kvctl as root."""

    def __init__(self, member, path):
        self.member = member
        self.path = path

    def follow(self, advice):
        """Run the commands that a message quotes."""
        for command in re.findall("`kvctl (.*?)`", advice):
            words = subprocess.check_output(
                ["sh", "-c", f"printf '%s\\n' {command}"], env={"PASSWORD": "pw"}, text=True
            )
            assert self.kvctl(*words.splitlines(), stdin=b"pw\npw\n").code == 0, command

    def client(self, user="root", password="pw"):
        return Client(self.member.client_url, user=user, password=password, timeout_seconds=60)

    def kvctl(self, *arguments, stdin=b""):
        return call(
            *arguments,
            stdin=stdin,
            ETCDCTL_ENDPOINTS=self.member.client_url,
            ETCDCTL_USER="root:pw",
            ETCDCTL_COMMAND_TIMEOUT="60s",
        )

    def imported(self, text, *options, stdin=b""):
        self.path.write_text(text)
        return self.kvctl("auth", "import", str(self.path), *options, stdin=stdin)

    def apply(self, text, *options):
        result = self.imported(text, "--yes", *options)
        assert result.code == 0, result
        return result.out

    def refusal(self, text, *options):
        before = self.exported()
        result = self.imported(text, "--yes", *options)
        assert (result.code, self.exported()) == (3, before), result
        return result.err

    def exported(self):
        return yaml.safe_load(self.kvctl("auth", "export").out)


@pytest.fixture(scope="module", params=kinds("3.4", "3.5"))
def member(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("auth")
    with running_cluster(request.param, directory, flags=[FAST_HASHES]) as [member]:
        yield member


@pytest.fixture
def cluster(member, tmp_path):
    with member.client() as client:
        AuthAdmin(client).clear()
        AuthAdmin(client).enable("pw")
    cluster = Cluster(member, tmp_path / "access.yaml")
    yield cluster
    cluster.kvctl("auth", "disable")


def test_import_creates_a_team_and_a_second_run_changes_nothing(cluster):
    assert cluster.apply(SHOP).splitlines() == [
        "+ user checkout",
        "+ role shop",
        "+ role shop: readwrite under '/shop/'",
        "+ user checkout: role shop",
        "4 changes",
        "4 changes applied",
        "Set a password with: kvctl user passwd checkout",
    ]
    cluster.kvctl("user", "passwd", "checkout", "--interactive=false", stdin=b"secret\n")
    assert cluster.apply(SHOP, "--prune") == "0 changes\n"
    with cluster.client("checkout", "secret") as client:
        client.put("/shop/currency", "EUR")


def test_export_restores_every_form_of_permission(cluster):
    with cluster.client() as client:
        client.add_role("odd")
        for kind, *keys in [
            ("read", b"a", b""),
            ("write", b"a", b"c"),
            ("readwrite", b"a\xff", b"b"),
            ("read", b"z", b"\0"),
            ("write", b"\0", b"\0"),
        ]:
            client.grant_permission("odd", kind, *keys)
    text = cluster.kvctl("auth", "export").out
    as_json = cluster.kvctl("auth", "export", "-w", "json").out
    cluster.kvctl("role", "delete", "odd")
    cluster.apply(text)
    assert cluster.kvctl("auth", "export").out == text
    assert cluster.apply(as_json, "--prune") == "0 changes\n"


def test_new_users_have_an_unknown_password_or_none(cluster):
    out = cluster.apply("roles: {}\nusers: {ann: [], app: []}\nwithout_password: [app]")
    assert "+ user app (without a password)" in out
    assert "passwd ann" in out and "passwd app" not in out
    for user, message in [("ann", "invalid user ID or password"), ("app", "no password user")]:
        with cluster.client(user, user) as client, pytest.raises(CallFailed, match=message):
            client.get("key")


def test_existing_password_of_a_user_in_without_password_is_reported(cluster):
    cluster.apply(SHOP)
    text = SHOP + "without_password: [checkout]"
    drift = cluster.imported(text, *DRIFT_CHECK)
    assert drift.code == 1 and "'checkout' is in without_password, but has a password" in drift.out
    cluster.follow(cluster.refusal(text))
    assert "+ user checkout: role shop" in cluster.apply(text)
    assert cluster.apply(text) == "0 changes\n"


def test_advice_for_a_used_name_keeps_the_user_without_a_password(cluster):
    cluster.apply(SHOP + "  shop: []")
    cluster.kvctl("user", "delete", "shop")
    text = SHOP + "  shop: []\nwithout_password: [shop]"
    cluster.follow(cluster.refusal(text))
    assert cluster.imported(text, *DRIFT_CHECK).code == 0


def test_disabled_authentication_is_reported_and_is_drift(cluster):
    assert auth_files.DISABLED_WARNING not in cluster.apply(SHOP)
    assert cluster.imported(SHOP, *DRIFT_CHECK).code == 0
    cluster.kvctl("auth", "disable")
    drift = cluster.imported(SHOP, *DRIFT_CHECK)
    assert (drift.code, drift.out) == (1, f"0 changes\n{auth_files.DISABLED_WARNING}\n")
    out = cluster.apply(SHOP + "  ann: []\nwithout_password: [checkout]")
    assert auth_files.DISABLED_WARNING in out and auth_files.PASSWORDS_WARNING in out
    assert "1 change applied" in out


def test_only_listed_users_and_roles_change_without_prune(cluster):
    cluster.apply(SHOP + "  ann: [shop]\n  bob: [shop]\n")
    out = cluster.apply(SHOP.replace("readwrite", "read") + "  ann: []\n")
    assert "~ role shop: read under '/shop/'\n- user ann: role shop\n2 changes" in out
    assert cluster.exported()["users"]["bob"] == ["shop"]


def test_prune_deletes_users_but_keeps_root_and_empty_roles(cluster):
    cluster.apply(SHOP)
    out = cluster.apply(NOTHING, "--prune")
    last_use = "not seen since" if cluster.member.is_keydeck else "unknown"
    assert f"- user checkout (last use: {last_use}" in out
    assert cluster.exported()["users"] == {"root": ["root"]}
    assert cluster.exported()["roles"]["shop"] == []
    assert cluster.imported(NOTHING, "--prune", "--dry-run", "--exit-code").code == 0


@pytest.mark.parametrize(
    ("old", "new", "ends_reading"),
    [
        ("  checkout: [shop]", "  other: []", True),
        ("[shop]", "[]", True),
        ("readwrite", "write", True),
        ("/shop/", "/shop/a/", True),
        ("readwrite", "read", False),
        ("/shop/", "/", False),
    ],
)
def test_lost_read_access_warns_of_open_watches_only_on_etcd(cluster, old, new, ends_reading):
    cluster.apply(SHOP)
    out = cluster.apply(SHOP.replace(old, new), "--prune")
    assert (auth_files.WATCHES_WARNING in out) == (ends_reading and not cluster.member.is_keydeck)


def test_etcd_member_that_is_not_an_endpoint_causes_the_warning_of_open_watches(tmp_path):
    with cluster_of(tmp_path, program(KEYDECK), program(ETCD), flags=[FAST_HASHES]) as mixed:
        cluster = Cluster(mixed.members[0].process, tmp_path / "access.yaml")
        with cluster.member.client() as client:
            AuthAdmin(client).enable("pw")
        cluster.apply(SHOP)
        assert auth_files.WATCHES_WARNING in cluster.apply(NOTHING, "--prune")


def test_deleting_most_users_needs_their_exact_number(cluster):
    cluster.apply(SHOP + "  ann: []\n")
    assert "2 of 3 users, which is more than half" in cluster.refusal(NOTHING, "--prune")
    assert "but you expect 1" in cluster.refusal(NOTHING, "--prune", "--expect-deletions=1")
    cluster.apply(NOTHING, "--prune", "--expect-deletions=2")
    assert list(cluster.exported()["users"]) == ["root"]


def test_role_root_is_granted_but_never_taken_away(cluster):
    cluster.apply("roles: {}\nusers: {backup: [root]}")
    advice = "kvctl user revoke-role backup root"
    assert advice in cluster.refusal(NOTHING, "--prune")
    assert advice in cluster.refusal("roles: {}\nusers: {backup: []}")
    assert "root must keep the role root" in cluster.refusal("roles: {}\nusers: {root: []}")
    drift = cluster.imported(NOTHING, "--prune", "--dry-run", "--exit-code")
    assert drift.code == 1 and advice in drift.out
    cluster.kvctl(*advice.split()[1:])
    assert "- user backup" in cluster.apply(NOTHING, "--prune")


def test_drift_check_shows_an_unlisted_administrator_and_the_other_differences(cluster):
    cluster.apply(SHOP.replace("readwrite", "read") + "  x: [root]\n")
    drift = cluster.imported(SHOP, *DRIFT_CHECK)
    assert drift.code == 1
    assert "~ role shop: readwrite under '/shop/'" in drift.out
    assert "! the user 'x' has the role root, but isn't in the file" in drift.out
    assert "but the file doesn't grant it" in cluster.imported(SHOP + "  x: []", *DRIFT_CHECK).out
    assert "has the role root" not in cluster.imported(SHOP + "  x: [root]", *DRIFT_CHECK).out


def test_drift_check_shows_differences_that_have_no_safe_order(cluster):
    text = """
        roles: {A: [{permission: read, key: a}], B: [{permission: read, key: b}]}
        users: {ann: [A], bob: [B]}"""
    cluster.apply(text)
    swapped = text.translate(str.maketrans("AB", "BA"))
    drift = cluster.imported(swapped, *DRIFT_CHECK)
    assert drift.code == 1 and "+ user ann: role B" in drift.out and "! no safe order" in drift.out
    assert "no safe order" in cluster.refusal(swapped)


def test_user_root_is_not_created_with_an_unknown_password(cluster):
    text = cluster.kvctl("auth", "export").out
    cluster.kvctl("auth", "disable")
    cluster.kvctl("user", "delete", "root")
    assert "kvctl user add root" in cluster.refusal(text)
    cluster.kvctl("user", "add", "root:pw")
    assert cluster.apply(text).startswith("+ user root: role root\n1 change\n")


@pytest.mark.parametrize("name", ["shop", "carol"], ids=["with its own role", "without"])
def test_old_file_does_not_revive_a_deleted_user(cluster, name):
    old_file = SHOP.replace("checkout", name)
    cluster.apply(old_file)
    cluster.apply(NOTHING, "--prune")
    assert cluster.apply(NOTHING, "--prune") == "0 changes\n"
    assert "old certificates work again" in cluster.refusal(old_file)
    cluster.apply(SHOP)  # another name
    cluster.kvctl("user", "add", name, "--no-password")
    cluster.apply(old_file)


def test_import_does_not_revive_a_user_that_kvctl_has_deleted(cluster):
    for _ in range(2):  # the second deletion finds the mark of the first
        cluster.apply(SHOP)
        assert cluster.kvctl("user", "delete", "checkout").out == "User checkout deleted\n"
        cluster.apply(NOTHING, "--prune")
        assert "the user 'checkout' was deleted" in cluster.refusal(SHOP)
        assert cluster.kvctl("user", "add", "checkout", "--no-password").code == 0


def test_failed_deletion_leaves_no_mark(cluster):
    cluster.apply(SHOP)
    cluster.kvctl("user", "passwd", "checkout", "--interactive=false", stdin=b"pw\n")
    before = cluster.exported()
    assert "user name not found" in cluster.kvctl("user", "delete", "typo").err
    assert "invalid auth management" in cluster.kvctl("user", "delete", "root").err
    limited = call(
        f"--endpoints={cluster.member.client_url}",
        "--user=checkout:pw",
        "user",
        "delete",
        "checkout",
    )
    assert "permission denied" in limited.err
    assert cluster.exported() == before


def test_user_with_the_longest_name_is_marked(cluster):
    name = "é" * (AUTH_NAME_BYTES_MAX // 2)
    text = yaml.safe_dump({"roles": {}, "users": {name: []}})
    cluster.apply(text)
    assert cluster.kvctl("user", "delete", name).code == 0
    assert "was deleted" in cluster.refusal(text)


def test_export_carries_the_marks_to_another_cluster(cluster):
    cluster.apply(SHOP + "  again: []")
    for name in ("checkout", "again"):
        cluster.kvctl("user", "delete", name)
    cluster.kvctl("user", "add", "again", "--no-password")
    text = cluster.kvctl("auth", "export").out
    with cluster.client() as client:
        client.disable_auth()
        AuthAdmin(client).clear()
        AuthAdmin(client).enable("pw")
    assert "+ user again" in cluster.apply(text)
    assert "the user 'checkout' was deleted" in cluster.refusal(SHOP)


def test_new_user_with_the_name_of_a_role_is_created_with_a_warning(cluster):
    warning = "! The new user 'shop' has the name of an existing role"
    assert "!" not in cluster.apply(SHOP)
    assert warning in cluster.apply(SHOP + "  shop: [shop]", "--prune")
    assert cluster.apply(SHOP + "  shop: [shop]", "--prune") == "0 changes\n"


def test_empty_role_with_the_users_name_counts_as_a_mark(cluster):
    cluster.kvctl("role", "add", "checkout")
    assert "the empty role 'checkout' suggests" in cluster.refusal(SHOP)


@pytest.mark.parametrize("name", ["system:scheduler", "-dash", "it's $HOME"])
def test_suggested_commands_work_for_any_name(cluster, name):
    def file(roles, **more):
        return yaml.safe_dump({"roles": {}, "users": {name: roles}, **more})

    *_, line = cluster.apply(file(["root"])).splitlines()
    cluster.follow(f"`{line.removeprefix('Set a password with: ')}`")
    cluster.follow(cluster.refusal(NOTHING, "--prune"))  # revokes the role root
    cluster.apply(NOTHING, "--prune")
    cluster.follow(cluster.refusal(file([])))  # adds the user
    assert cluster.exported()["users"] == {"root": ["root"], name: []}
    with cluster.client(name) as client:
        client.get_user(name)
    cluster.follow(cluster.refusal(file([], without_password=[name])))
    assert cluster.apply(file([], without_password=[name])) == "0 changes\n"


def test_star_at_the_end_of_a_new_prefix_causes_a_warning(cluster):
    starred = SHOP.replace("/shop/", "/shop/*")
    assert "gets only the keys under '/shop/*', because * isn't a wildcard" in cluster.apply(
        starred
    )
    assert "wildcard" not in cluster.apply(starred) + cluster.apply(SHOP)
    assert "wildcard" not in cluster.apply(starred.replace("prefix", "key"))


def test_jwts_cause_a_warning(tmp_path):
    key = tmp_path / "key"
    key.write_text("k" * 32)
    flags = [FAST_HASHES, f"--auth-token=jwt,sign-method=HS256,priv-key={key}"]
    with running_cluster(KEYDECK, tmp_path, flags=flags) as [member]:
        cluster = Cluster(member, tmp_path / "access.yaml")
        with member.client() as client:
            AuthAdmin(client).enable("pw")
        assert auth_files.JWT_WARNING in cluster.apply(SHOP)
        with cluster.client() as client:
            token = dict(client.transport.metadata())["token"]
        # Adding the mark makes this token outdated.
        flags = [f"--endpoints={member.client_url}", f"--auth-jwt-token={token}"]
        assert call(*flags, "user", "delete", "checkout").code == 0


def test_export_with_permissions_that_have_no_effect_is_accepted(cluster):
    """Only etcd 3.4 accepts all of them."""
    odd = [(2, b"k", b"k"), (2, b"m", b"a"), (2, b"", b""), (2, b"", b"\0"), (7, b"t", b"")]
    with cluster.client() as client:
        client.add_role("odd")
        for role in ("odd", "root"):
            for kind, key, end in [*odd, (2, b"k", b"")]:
                granted = auth_pb2.Permission(permType=kind, key=key, range_end=end)
                request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=granted)
                with suppress(CallFailed):
                    client.write(lambda stubs: stubs.auth.RoleGrantPermission, request)
    text = cluster.kvctl("auth", "export").out
    assert cluster.apply(text, "--prune") == "0 changes\n"
    assert cluster.exported()["roles"]["odd"] == [{"permission": "readwrite", "key": "k"}]
    narrowed = "roles: {odd: [{permission: read, key: k}]}\nusers: {}"
    cluster.apply(narrowed)
    assert cluster.exported()["roles"]["odd"] == [{"permission": "read", "key": "k"}]
    cluster.kvctl("role", "delete", "odd")
    assert "+ role odd: readwrite" in cluster.apply(text)


def test_role_that_the_file_lacks_must_exist_and_survive(cluster):
    text = "roles: {}\nusers:\n  ann: [shop]\n"
    assert "access.yaml: line 3: unknown role 'shop'" in cluster.refusal(text)
    cluster.apply(SHOP)
    assert "line 3: --prune would empty the role 'shop'" in cluster.refusal(text, "--prune")
    cluster.apply(text)


def test_status_1_means_drift_and_nothing_else(cluster):
    check = ("--dry-run", "--exit-code")
    assert cluster.imported(SHOP, *check).code == 1
    assert cluster.imported(SHOP + "typo", *check).code == 3
    assert cluster.kvctl("auth", "import", "missing.yaml", *check).code == 2
    assert cluster.kvctl("auth", "import", "-", "--yes", stdin=SHOP.encode()).code == 0
    assert cluster.imported(SHOP, *check).code == 0


@pytest.mark.parametrize(("answer", "remains"), [(b"\n", True), (b"", True), (b"y\n", False)])
def test_deletion_needs_an_explicit_yes(cluster, answer, remains):
    cluster.apply(SHOP)
    assert "and delete 1 user?" in cluster.imported(NOTHING, "--prune", stdin=answer).out
    assert ("checkout" in cluster.exported()["users"]) == remains


def test_change_during_the_confirmation_stops_the_import(cluster, monkeypatch):
    with cluster.client() as client:
        monkeypatch.setattr("click.confirm", lambda *_, **__: client.add_role("other"))
        result = cluster.imported(SHOP)
    assert result.code == 1 and "changed since the preview" in result.err
    assert "checkout" not in cluster.exported()["users"]


@pytest.mark.parametrize("done", [1, 2, 3, 5, 6])
def test_stopped_import_prints_the_command_that_finishes_it(cluster, monkeypatch, done):
    cluster.apply("roles: {}\nusers: {a: [], b: []}")
    text = SHOP.replace("checkout", "shop")
    apply_step = auth_files.apply_step
    calls = iter(range(done))

    def fail_later(*arguments):
        if next(calls, None) is None:
            raise CallFailed(Code.UNAVAILABLE, "etcdserver: no leader", "", was_sent=False)
        apply_step(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(auth_files, "apply_step", fail_later)
        stopped = cluster.imported(text, "--prune", "--expect-deletions=2", "--yes")
    assert f"{done} of 8 changes were applied" in stopped.err
    [command] = [line for line in stopped.err.splitlines() if "kvctl auth import" in line]
    finished = cluster.kvctl(*shlex.split(command)[1:])
    assert finished.code == 0, finished
    assert (stopped.out + finished.out).count("kvctl user passwd shop") == 1
    assert cluster.apply(text, "--prune") == "0 changes\n"


def lose_first_response(patch, *, was_sent):
    apply_step = auth_files.apply_step

    def fail(*arguments):
        if was_sent:
            apply_step(*arguments)
        raise CallFailed(Code.UNAVAILABLE, "connection reset", "", was_sent=was_sent, is_write=True)

    patch.setattr(auth_files, "apply_step", fail)


@pytest.mark.parametrize("was_sent", [True, False])
def test_user_that_a_failed_call_may_have_created_needs_a_password(cluster, monkeypatch, was_sent):
    with monkeypatch.context() as patch:
        lose_first_response(patch, was_sent=was_sent)
        stopped = cluster.imported(SHOP, "--yes")
    line = "Set a password with: kvctl user passwd checkout"
    assert (line in stopped.out, line in cluster.apply(SHOP)) == (was_sent, not was_sent)


@pytest.mark.parametrize("was_sent", [True, False])
def test_deletion_with_an_unknown_outcome_explains_the_count(cluster, monkeypatch, was_sent):
    cluster.apply(SHOP)
    cluster.kvctl("role", "add", "keydeck-deleted:checkout")  # the deletion is the first step
    lose_first_response(monkeypatch, was_sent=was_sent)
    stopped = cluster.imported(NOTHING, "--prune", "--yes")
    assert ("subtract 1 from --expect-deletions" in stopped.err) == was_sent


@pytest.mark.parametrize("kind", kinds())
@pytest.mark.parametrize("tokens", ["simple", "jwt"])
def test_writers_and_a_watcher_get_no_errors_during_200_changes(kind, tokens, tmp_path):
    """The writers' role is renamed too. Passwords have the default cost, so logins are slow."""
    key = tmp_path / "key"
    key.write_text("k" * 32)
    flags = [f"--auth-token=jwt,sign-method=HS256,priv-key={key}"] if tokens == "jwt" else []
    others = {f"team{n}": [{"permission": "read", "prefix": f"/{n}/"}] for n in range(98)}
    document = yaml.safe_load(SHOP.replace("shop:", "store:").replace("[shop]", "[store]"))
    document["roles"] |= others
    stop = Event()

    def write(client):
        count = 0
        while not count or not stop.wait(0.01):
            client.put("/shop/key", "value")
            count += 1
        return count

    with running_cluster(kind, tmp_path, flags=flags) as [member], ExitStack() as stack:
        cluster = Cluster(member, tmp_path / "access.yaml")
        admin = AuthAdmin(stack.enter_context(member.client()))
        admin.role("shop", (2, b"/shop/", b"/shop0"))
        admin.user("checkout", "shop")
        admin.enable("pw")
        watcher, *writers = [stack.enter_context(cluster.client("checkout")) for _ in range(4)]
        watch = stack.enter_context(watcher.watch("/shop/key"))
        with ThreadPoolExecutor() as pool:
            counts = pool.map(write, writers)
            try:
                out = cluster.apply(yaml.safe_dump(document), "--prune")
            finally:
                stop.set()
            total = sum(counts)
        assert "201 changes applied" in out
        events = iter(watch)
        assert [next(events).kv.version for _ in range(total)] == list(range(1, total + 1))
