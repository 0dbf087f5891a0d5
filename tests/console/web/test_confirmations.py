"""The danger levels of all actions, and their audit rows.

The table is generated from the routes: every POST route needs a level, or the test fails. The level
depends on what can be lost, in the cluster or in the console. From level 2, a page asks first. At
level 3 the page shows the effect, focuses Cancel, and in production requires the cluster's name;
level 4 also requires a reason and successful checks.
"""

from __future__ import annotations

import html
import re
from collections.abc import Iterator

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console import encryption as secrets
from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.jobs import runner as work
from console.models import Account, AuditRow, Cluster, NotificationTarget
from console.web.access import Who
from kvserver.client import Client, ClientConfig
from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.testing.ports import free_port
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.danger_levels import DANGER_LEVELS
from tests.console.support.health import clear_sampler_cache
from tests.console.support.html_forms import error_with_focus
from tests.console.support.pages import errors, hidden, select
from tests.console.support.routes import ROUTES, rule_of
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess

pytestmark = pytest.mark.integration

NEED_A_JOB = {"preview", "remove_backup"}
"""These pages show the result of a job, and have tests in pages/transfer and pages/backups."""
ON_THE_PAGE = [
    name for name, action in DANGER_LEVELS.items() if action.level >= 2 and name not in NEED_A_JOB
]
PLANS = [name for name in ON_THE_PAGE if DANGER_LEVELS[name].level >= 3]


def test_every_post_route_declares_how_dangerous_it_is() -> None:
    posted = {name for name in ROUTES if "POST" in rule_of(name).methods}
    assert posted == DANGER_LEVELS.keys()


def test_no_route_that_writes_to_a_cluster_is_declared_harmless() -> None:
    writing = {name for name in ROUTES if rule_of(name).writes}
    assert [name for name in writing if DANGER_LEVELS[name].level == 0] == []


@pytest.fixture(scope="module")
def member(tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("confirmations")
    with running_cluster(KEYDECK, directory, flags=["--bcrypt-cost=4"]) as [server]:
        yield server
        clients.close()


@pytest.fixture(scope="module")
def objects(member: ServerProcess) -> Iterator[dict[str, str]]:
    """The objects that URLs refer to. The alarm comes last, because it prevents writes."""
    with member.client() as client:
        created = create_objects(client)
        alarm(client, rpc_pb2.AlarmRequest.ACTIVATE)
        yield created
        alarm(client, rpc_pb2.AlarmRequest.DEACTIVATE)


def create_objects(client: Client) -> dict[str, str]:
    store, write = Store(client), client.write
    revision = store.put(b"/guarded/key", b"v")
    store.put(b"/guarded/key", b"w")
    lease = store.grant_lease(3600)
    store.put(b"/guarded/leased", b"v", lease)
    for name in ("ada", "root", "lim"):
        write(
            lambda s: s.auth.UserAdd,
            rpc_pb2.AuthUserAddRequest(name=name, password="pw"),
            CALL_SECONDS_MAX,
        )
    for name in ("readers", "root"):
        write(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name=name), CALL_SECONDS_MAX)
    read = auth_pb2.Permission(permType="READ", key=b"/app/", range_end=b"/app0")
    grant = rpc_pb2.AuthRoleGrantPermissionRequest(name="readers", perm=read)
    write(lambda s: s.auth.RoleGrantPermission, grant, CALL_SECONDS_MAX)
    root = rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
    write(lambda s: s.auth.UserGrantRole, root, CALL_SECONDS_MAX)
    listed = client.read(
        lambda s: s.cluster.MemberList, rpc_pb2.MemberListRequest(), CALL_SECONDS_MAX
    )
    learner = client.add_member([f"http://127.0.0.1:{free_port()}"], is_learner=True).member
    return {
        "revision": str(revision),
        "lease": f"{lease:x}",
        "member": f"{listed.members[0].ID:x}",
        "learner": f"{learner.ID:x}",
    }


def alarm(client: Client, action: int) -> None:
    request = rpc_pb2.AlarmRequest(action=action, memberID=77, alarm=rpc_pb2.NOSPACE)
    client.write(lambda s: s.maintenance.Alarm, request, CALL_SECONDS_MAX)


@pytest.fixture
def production(db, member: ServerProcess, tmp_path, settings, monkeypatch) -> Iterator[Cluster]:
    settings.CONSOLE_DIR = tmp_path
    settings.ENCRYPTION_KEY_FILE = tmp_path / "key"
    secrets._fernet.cache_clear()
    clear_sampler_cache()
    monkeypatch.setattr(work, "launch", lambda job: None)
    yield Cluster.objects.create(
        slug="one",
        name="one",
        endpoints=member.client_url,
        environment=Cluster.Environment.PRODUCTION,
    )
    secrets._fernet.cache_clear()


@pytest.fixture
def admin(production: Cluster, name: str, settings) -> Browser:
    """An admin of the cluster or, for the console's own pages, of the console."""
    if rule_of(name).who is not Who.CONSOLE_ADMIN:
        return browser_of(make_account("ada", production, Role.ADMIN))
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    make_account("bea")
    NotificationTarget.objects.create(pk=1, name="on call", level_min=1)
    return browser_of(make_account("root"))


@pytest.fixture
def enabled(production: Cluster, member: ServerProcess, objects) -> Iterator[None]:
    """Enable authentication, with root as the connection's user."""
    production.etcd_user = "root"
    production.etcd_password_encrypted = secrets.encrypt("pw")
    production.save()
    client = member.client()
    client.write(lambda s: s.auth.AuthEnable, rpc_pb2.AuthEnableRequest(), CALL_SECONDS_MAX)
    client.close()
    yield
    client = Client(ClientConfig((member.client_endpoint,), user="root", password="pw"))
    client.write(lambda s: s.auth.AuthDisable, rpc_pb2.AuthDisableRequest(), CALL_SECONDS_MAX)
    client.close()


def address(name: str, objects: dict[str, str]) -> str:
    args = ["one", objects["lease"]] if name in {"revoke_lease", "keep_alive"} else ["one"]
    if name in {"reset_password", "link_account", "delete_account"}:
        args = [Account.objects.get(username="bea").pk]
    elif name == "remove_recipient":
        args = []
    return reverse(name, args=args) + DANGER_LEVELS[name].query.format(**objects)


def shown(browser: Browser, name: str, objects: dict[str, str]) -> str:
    """Return the confirmation page of a route."""
    url = address(name, objects)
    answer = browser.get(url)
    assert answer.status_code == 200, (name, answer.text[-2000:])
    return answer.text


def confirming(text: str) -> str:
    """Return the confirmation form of a page."""
    forms = re.findall(
        r'<form method="post"[^>]*>.*?</form>', text.partition("<main")[2], re.DOTALL
    )
    [form] = [candidate for candidate in forms if ">Cancel<" in candidate]
    return html.unescape(form)


def fields_of(form: str, name: str, objects: dict[str, str]) -> dict[str, str]:
    """Return the fields that a browser would submit with the confirmation form."""
    step = {"step": "start"} if 'name="step" value="start"' in form else {}
    more = {k: v.format(**objects) for k, v in DANGER_LEVELS[name].fields.items()}
    return {**hidden(form), **step, **more}


@pytest.fixture
def required_auth_state(request, name: str) -> None:
    if name == "disable_auth":
        request.getfixturevalue("enabled")


@pytest.mark.parametrize("name", ON_THE_PAGE)
@pytest.mark.usefixtures("required_auth_state")
def test_each_page_asks_for_the_confirmation_that_its_danger_level_requires(
    name: str, admin, objects, production
) -> None:
    level = DANGER_LEVELS[name].level
    form = confirming(shown(admin, name, objects))
    has_focus = re.search(r"<a[^>]* autofocus[^>]*>Cancel</a>", form) is not None
    assert has_focus == (level >= 3)
    assert ('name="confirm"' in form) == (level >= 3)
    assert ('name="reason"' in form) == (level >= 4)
    assert ('class="checks"' in form) or ('id="steps"' in form) or level < 4
    production.environment = Cluster.Environment.STAGING
    production.save()
    assert 'name="confirm"' not in confirming(shown(admin, name, objects))


@pytest.mark.parametrize("name", PLANS)
@pytest.mark.usefixtures("required_auth_state")
def test_dangerous_action_requires_typing_the_name_of_a_production_cluster(
    name: str, admin, objects
) -> None:
    text = shown(admin, name, objects)
    assert 'class="command"' not in text, "a pasted command would skip the page's checks"
    fields = fields_of(confirming(text), name, objects)
    fields["reason"] = "a good one"
    for typed in ("", "another"):
        answer = admin.post(address(name, objects), {**fields, "confirm": typed})
        assert answer.status_code == 422, (name, answer.text[-1500:])
        assert "confirm" in errors(answer)
        assert error_with_focus(answer) == "confirm"
    assert not AuditRow.objects.exists()


@pytest.mark.parametrize("name", [name for name in PLANS if DANGER_LEVELS[name].level == 4])
@pytest.mark.usefixtures("required_auth_state")
def test_most_dangerous_actions_require_a_reason(name: str, admin, objects) -> None:
    fields = fields_of(confirming(shown(admin, name, objects)), name, objects)
    answer = admin.post(address(name, objects), {**fields, "confirm": "one", "reason": " "})
    assert answer.status_code == 422
    assert error_with_focus(answer) == "reason"
    assert not AuditRow.objects.exists()


REFUSED_WORDS = re.compile(r"permission denied|database space exceeded|PERMISSION_DENIED")
"""Errors of a refused write. For puts, the alarm is checked before permissions (spec/kv.md L6)."""

NO_FORM = {
    # Routes that need no object, don't depend on the cluster's permissions, or need several
    # requests.
    *("undo_put", "keep_alive", "snapshot_key", "restore_key", "grant_lease"),
    "remove_sample_data",
    # Jobs: their steps are audited one by one (tests/console/jobs).
    *("preview", "free_space"),
    # The console's own check rejects these before the cluster can (test_members.py).
    *("add_member", "promote_member", "move_leader", "remove_member"),
    *("enable_auth", "disable_auth"),
}
REFUSABLE = [name for name in DANGER_LEVELS if rule_of(name).writes and name not in NO_FORM]


@pytest.mark.parametrize("name", REFUSABLE)
def test_error_of_the_cluster_is_shown_and_audited(
    name: str, admin, enabled, objects, production: Cluster
) -> None:
    # The connection loses its permission after the page was opened.
    if name == "try_passwords":
        fields = {}
    else:
        page = html.unescape(shown(admin, name, objects).partition("<main")[2])
        fields = fields_of(page, name, objects)
    fields = {**fields, "confirm": "one", "reason": "a good one"}
    production.etcd_user = "lim"
    production.save()
    answer = admin.post(address(name, objects), fields)
    assert answer.status_code >= 400, (name, answer.text[-1500:])
    assert REFUSED_WORDS.search(answer.text), (name, answer.text[-1500:])
    for row in AuditRow.objects.all():
        expected = "sent" if "space exceeded" in row.detail else "refused"
        assert row.outcome == expected, (name, row.outcome, row.detail)
        assert row.command and row.detail, name


class TestFinishedConfirmation:
    """Each test carries out an action, and so has its own member."""

    REPEATABLE = frozenset({"user_password", "reset_password", "link_account"})
    NEED_MORE = frozenset(
        {"add_member", "promote_member", "update_member", "move_leader", "remove_member"}
        | {"free_space", "end_client"}
    )
    """These need several members, a job or a client, and have tests in pages/."""
    HAVE_A_PAGE_WHEN_GONE = frozenset({"delete_key", "revoke_lease"})
    """These show the page of the missing key or lease, with the status 404."""

    @pytest.fixture
    def member(self, tmp_path) -> Iterator[ServerProcess]:
        with running_cluster(KEYDECK, tmp_path, flags=["--bcrypt-cost=4"]) as [server]:
            yield server
            clients.close()

    @pytest.fixture
    def objects(self, member: ServerProcess) -> dict[str, str]:
        with member.client() as client:
            return create_objects(client)

    @pytest.mark.parametrize("name", sorted(set(ON_THE_PAGE) - REPEATABLE - NEED_MORE))
    def test_link_leads_back_without_an_error_or_a_button(
        self, name: str, admin, objects, member, production
    ) -> None:
        with member.client() as client:
            if name == "disable_auth":
                client.enable_auth()
            elif name == "disarm":
                alarm(client, rpc_pb2.AlarmRequest.ACTIVATE)
        production.etcd_user = "root"
        production.etcd_password_encrypted = secrets.encrypt("pw")
        production.save()
        link = address(name, objects)
        fields = fields_of(confirming(shown(admin, name, objects)), name, objects)
        answer = admin.post(link, fields | {"confirm": "one", "reason": "a good one"}, follow=True)
        assert answer.status_code < 400 or answer.redirect_chain, answer.text[-1500:]
        rows = AuditRow.objects.count()
        assert rows

        again = admin.get(link, follow=True)
        assert not select(again, "main form[method=post].confirm, .toast.success, #error-page")
        if name not in self.HAVE_A_PAGE_WHEN_GONE:
            assert again.status_code == 200
            assert select(again, ".toast.info, [data-state=unchanged]")
        assert AuditRow.objects.count() == rows
