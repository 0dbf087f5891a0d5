"""No account gains access to keys unless the page that the admin confirms names the account.

An admin takes random actions through two connections to one cluster. After each action, the test
asks the cluster what each account can read and write."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from random import Random
from urllib.parse import urlencode

import pytest
from django.urls import reverse

from console.cluster_api import Denied, Reader, SignInRejected, Writer, auth
from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.roles import Role
from console.encryption import encrypt
from console.models import Account, Cluster
from console.web.live import admit
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import Values, forms_of
from tests.console.support.pages import select
from tests.console.support.sockets import session_of

pytestmark = pytest.mark.integration

ACTIONS_PER_SEED = 30
PREFIXES = ("/app/", "/pay/", "/secret/")
PASSWORDS = {"root": "root's", "app": "pw"}
Access = set[tuple[str, str, str, str]]
"""Tuples of an account, a connection, "read" or "write", and a prefix."""


def measure_access() -> Access:
    access: Access = set()
    Account.objects.update(must_change_password=False)
    for account in Account.objects.filter(is_admin=False):
        session = session_of(account)
        for slug in ("one", "two"):
            for right, role in (("read", Role.VIEWER), ("write", Role.EDITOR)):
                _, cluster = admit(session, slug, role)
                if cluster and not (right == "write" and cluster.is_read_only):
                    access |= {
                        (account.username, slug, right, each) for each in can(cluster, right)
                    }
    return access


def can(cluster: Cluster, right: str) -> list[str]:
    allowed = []
    for prefix in PREFIXES:
        with suppress(Denied, SignInRejected):
            if right == "read":
                Reader(cluster).key(prefix.encode())
            else:
                with Writer(cluster).sending() as client:
                    client.delete(prefix.encode())
            allowed.append(prefix)
    return allowed


class Admin:
    """Takes actions in the console. Each returns the words that the admin saw when confirming."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.browser = browser_of(make_account("root"))
        self.team_members: set[tuple[str, str]] = set()
        """The accounts that were promised to lose their access to a shared connection."""

    def confirm(self, url: str, entered: Values | None = None, **query: str) -> set[str]:
        for slug in Cluster.objects.filter(asks_sign_in=True).values_list("slug", flat=True):
            credentials = {"user": "root", "password": PASSWORDS["root"]}
            self.browser.post(reverse("etcd_sign_in", args=[slug]), credentials)
        page = self.browser.get(f"{url}?{urlencode(query)}")
        forms = [form for form in forms_of(page) if form.is_post]
        if page.status_code != 200 or not forms:  # already done, or not allowed
            return set()
        shown = copy(forms[0].element)
        for folded in select(shown, "details"):
            folded.extract()
        assert forms[0].submit(self.browser, entered or {}).status_code in (200, 302, 403, 422)
        text = " ".join(element.get_text(" ") for element in [shown, *select(page, "h1")])
        return set(re.findall(r"[\w-]+", text))

    def any_connection(self) -> Cluster:
        return self.random.choice(list(Cluster.objects.all()))

    def any_checkbox(self) -> str | None:
        return self.random.choice(["on", None])

    def edit_connection(self) -> set[str]:
        slug = self.any_connection().slug
        entered: Values = {"asks_sign_in": self.any_checkbox()}
        if slug == "two":  # the other one stays able to change users
            user = self.random.choice(["app", "app", "root"])
            entered |= {"etcd_user": user, "etcd_password": PASSWORDS[user]}
            entered["is_read_only"] = self.random.choice(["on", None, None])
        return self.confirm(reverse("edit_cluster", args=[slug]), entered)

    def edit_account(self) -> set[str]:
        account = self.random.choice(list(Account.objects.filter(is_admin=False)))
        cluster = self.any_connection()
        role = self.random.choice(["", str(Role.VIEWER.value), str(Role.EDITOR.value)])
        if not role:
            self.team_members.discard((account.username, cluster.slug))
        entered = {f"role-{cluster.pk}": role, "is_active": self.random.choice(["on", "on", None])}
        return self.confirm(reverse("account", args=[account.pk]), entered)

    def give_team_access(self) -> set[str]:
        cluster = self.any_connection()
        team = self.random.choice(["app", "pay"])
        person = self.random.choice(["vera", "eddie", "carl"]) if cluster.asks_sign_in else ""
        words = self.confirm(
            reverse("team_access", args=[cluster.slug]),
            name=team,
            key=self.random.choice(PREFIXES[:2]),
            kind=self.random.choice(["read", "readwrite"]),
            users=self.random.choice(["", "app"]),
            people=person,
        )
        if words and person and not cluster.is_read_only:
            self.team_members.add((person, cluster.slug))
        return words

    def grant_or_revoke_role(self) -> set[str]:
        return self.confirm(
            reverse("user_role", args=["one"]),
            do=self.random.choice(["grant", "revoke"]),
            user=self.random.choice(["app", "carl"]),
            role=self.random.choice(["app", "secret", "root"]),
        )

    def grant_permission(self) -> set[str]:
        url = reverse("grant_permission", args=["one"])
        kind = self.random.choice(["read", "readwrite"])
        key = self.random.choice(PREFIXES)
        return self.confirm(url, name="app", shape="prefix", key=key, kind=kind)

    def disable_auth(self) -> set[str]:
        return self.confirm(reverse("disable_auth", args=["one"]), {"reason": "a test"})

    def enable_auth(self) -> set[str]:
        url = reverse("enable_auth", args=[self.any_connection().slug])
        return self.confirm(url, {"reason": "a test"})

    def any_action(self) -> Callable[[], set[str]]:
        return self.random.choice(
            [
                *[self.edit_connection, self.give_team_access, self.enable_auth] * 2,
                self.edit_account,
                self.grant_or_revoke_role,
                self.grant_permission,
                self.disable_auth,
            ]
        )


def unnamed_gains(before: Access, after: Access, named: set[str]) -> Access:
    return {gain for gain in after - before if gain[0] not in named}


@pytest.mark.parametrize("seed", range(3))
def test_accounts_gain_access_only_if_the_confirmation_names_them(
    auth_admin, member, cluster: Cluster, seed: int
) -> None:
    auth_admin.role("app", (0, b"/app/", b"/app0"))
    auth_admin.role("secret", (2, b"/secret/", b"/secret0"))
    auth_admin.user("app", "app")
    auth_admin.enable()
    two = Cluster.objects.create(
        slug="two",
        name="two",
        endpoints=member.client_url,
        etcd_user="app",
        etcd_password_encrypted=encrypt("pw"),
    )
    make_account("vera", two, Role.VIEWER)
    make_account("eddie", cluster, Role.EDITOR)
    make_account("otto", two, Role.OPERATOR)
    admin = Admin(seed)
    history: list[str] = []
    access = access_with_auth = measure_access()
    clients.store_id(two)  # as the console's scheduler does within seconds
    named_since: set[str] = set()
    gains: Access = set()
    for _ in range(ACTIONS_PER_SEED):
        action = admin.any_action()
        history.append(action.__name__)
        named = action()
        before, access = access, measure_access()
        gains |= access - before
        assert not unnamed_gains(before, access, named), history
        shared = Cluster.objects.filter(asks_sign_in=False).values_list("slug", flat=True)
        sharing = {(name, slug) for name, slug, _, _ in access if slug in shared}
        assert not sharing & admin.team_members, history
        # The access that disabling authentication gives must end when it is enabled again.
        if action != admin.disable_auth:
            named_since |= named
        if auth.is_enabled(Reader(with_stored_user(Cluster.objects.get(slug="one")))):
            assert not unnamed_gains(access_with_auth, access, named_since), history
            access_with_auth = access
            named_since = set()
    assert gains, "no action has given any access"
