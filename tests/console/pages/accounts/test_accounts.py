"""Signing in, throttling, sessions, passwords, accounts."""

from __future__ import annotations

import re
from datetime import timedelta
from ipaddress import ip_network

import pytest
from django.conf import settings
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.domain.accounts import throttle
from console.domain.accounts.throttle import FREE_ATTEMPTS
from console.domain.roles import Role
from console.models import Account, AuditRow, Cluster, ClusterGrant, LoginFailure
from console.serving.first_start import bootstrap_admin
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import error_with_focus, form_with
from tests.console.support.pages import errors, hidden, select, states, text_of

PASSWORD = "correct horse battery"


@pytest.fixture
def ada(db) -> Account:
    return Account.objects.create("ada", PASSWORD)


def sign_in(browser: Browser, password: str = PASSWORD, **more: str):
    return browser.post(reverse("login"), {"username": "ada", "password": password, **more})


def test_passwords_are_hashed_with_argon2(ada: Account) -> None:
    assert ada.password.startswith("argon2")


def test_sign_in_starts_a_session_and_sign_out_ends_it(ada: Account, client: Browser) -> None:
    response = sign_in(client)
    assert response.headers["Location"] == "/"
    session = response.cookies[settings.SESSION_COOKIE_NAME]
    assert session["httponly"]
    assert session["samesite"] == "Lax"
    assert settings.SESSION_COOKIE_AGE - 60 < int(session["max-age"]) <= settings.SESSION_COOKIE_AGE
    client.post(reverse("logout"))
    assert client.get("/").headers["Location"] == "/login?next=/"
    assert [row.action for row in AuditRow.objects.all()] == ["sign out", "sign in"]


def test_session_ends_at_a_fixed_time(ada, client: Browser) -> None:
    sign_in(client)
    ends = client.session.get_expiry_date()
    client.post(
        reverse("password"), {"current": PASSWORD, "new": "a new secret", "again": "a new secret"}
    )
    client.get(reverse("password"))
    assert client.session.get_expiry_date() == ends


def test_signing_out_needs_a_post(ada: Account, client: Browser) -> None:
    sign_in(client)
    assert client.get(reverse("logout")).status_code == 405


def test_wrong_password_and_unknown_user_have_the_same_message(ada, client: Browser) -> None:
    wrong = sign_in(client, "wrong")
    unknown = client.post(reverse("login"), {"username": "nobody", "password": "x"})
    assert wrong.status_code == unknown.status_code == 401
    assert text_of(wrong, "[role=alert]") == text_of(unknown, "[role=alert]")
    assert AuditRow.objects.filter(outcome="refused").count() == 2


@pytest.fixture
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the throttle's delays so long that none ends during a test."""
    monkeypatch.setattr(throttle, "WAIT_SECONDS_FIRST", throttle.WAIT_SECONDS_MAX)


@pytest.mark.integration
def test_correct_password_is_throttled_after_too_many_failed_attempts(
    ada, client: Browser, long_waits
) -> None:
    for _ in range(FREE_ATTEMPTS):
        assert sign_in(client, "wrong").status_code == 401
    assert sign_in(client).status_code == 429
    elsewhere = Browser(REMOTE_ADDR="192.0.2.7")
    assert sign_in(elsewhere).status_code == 302  # other addresses are not locked out


@pytest.mark.parametrize(
    "next_url",
    [
        "https://evil.example/",
        "//evil.example/",
        "/\\evil.example/",
        "javascript:alert(1)",
        "abc",
        "logout",
        "a.b/c",
        "/" + "a" * 5000,
    ],
)
def test_sign_in_ignores_an_external_next_url(ada, client: Browser, next_url) -> None:
    """Includes words without a slash, which Django's `redirect` would treat as view names."""
    assert sign_in(client, next=next_url).headers["Location"] == "/"
    assert client.get("/login", {"next": next_url}).headers["Location"] == "/"
    assert client.post("/theme", {"next": next_url}).headers["Location"] == "/"


def fail_sign_in(browser: Browser, times: int, name: str = "ada") -> list[int]:
    answers = [
        browser.post("/login", {"username": name, "password": "wrong"}) for _ in range(times)
    ]
    return [response.status_code for response in answers]


@pytest.mark.integration
def test_password_typed_as_the_name_is_not_stored(ada, client: Browser) -> None:
    fail_sign_in(client, 1, PASSWORD)
    fail_sign_in(client, 1, "ada")
    assert {row.target for row in AuditRow.objects.all()} == {"(unknown account)", "ada"}
    assert PASSWORD not in str([*AuditRow.objects.values(), *LoginFailure.objects.values()])


@pytest.mark.integration
def test_unknown_names_are_throttled_like_accounts(ada, client: Browser, long_waits) -> None:
    for name in "ada", "unknown", "also unknown":
        assert fail_sign_in(client, FREE_ATTEMPTS + 1, name) == [401] * FREE_ATTEMPTS + [429]


@pytest.mark.integration
def test_browser_that_signed_in_before_is_not_throttled_by_failures_of_others(
    ada, long_waits
) -> None:
    known, unknown_browser = Browser(), Browser()
    sign_in(known)
    known.post("/logout")
    for number in range(throttle.FREE_ATTEMPTS_ADDRESS):
        fail_sign_in(unknown_browser, 1, f"name-{number}")
    for number in range(throttle.FREE_ATTEMPTS_ACCOUNT // FREE_ATTEMPTS):
        fail_sign_in(Browser(REMOTE_ADDR=f"192.0.2.{number}"), FREE_ATTEMPTS)
    assert sign_in(unknown_browser).status_code == 429
    assert sign_in(Browser(REMOTE_ADDR="198.51.100.1")).status_code == 429
    assert sign_in(known).status_code == 302


@pytest.mark.integration
def test_throttling_a_previously_used_browser_does_not_lock_out_others(ada, long_waits) -> None:
    known = Browser()
    sign_in(known)
    known.post("/logout")
    assert fail_sign_in(known, FREE_ATTEMPTS + 1) == [401] * FREE_ATTEMPTS + [429]
    assert fail_sign_in(known, FREE_ATTEMPTS + 1, "bob") == [401] * FREE_ATTEMPTS + [429]
    assert sign_in(Browser()).status_code == 302, "they do not count against others"


def test_sign_in_attempt_is_counted_before_its_password_is_checked(
    ada, client, monkeypatch, long_waits
) -> None:
    """Concurrent attempts count against each other: the last is rejected before any has failed."""
    pending = []

    def check(self: Account, password: str) -> bool:
        if len(pending) < FREE_ATTEMPTS:
            pending.append(1)
            pending.append(fail_sign_in(Browser(), 1)[0])
        return False

    monkeypatch.setattr(Account, "check_password", check)
    monkeypatch.setattr(throttle, "FREE_ATTEMPTS", 2)
    assert fail_sign_in(client, 1) == [401]
    assert 429 in pending


@pytest.mark.parametrize(
    ("peer", "forwarded", "seen"),
    [
        ("198.51.100.1", "203.0.113.9", "198.51.100.1"),
        ("10.0.0.1", "203.0.113.9", "203.0.113.9"),
        ("::ffff:10.0.0.1", "203.0.113.9", "203.0.113.9"),
        ("10.0.0.1", "192.0.2.66, 203.0.113.9, 10.0.0.2", "203.0.113.9"),
        ("10.0.0.1", "192.0.2.66, unknown", "10.0.0.1"),
        ("10.0.0.1", "", "10.0.0.1"),
        ("10.0.0.1", "192.0.2.66:1, 203.0.113.9:50123, 10.0.0.2:443", "203.0.113.9"),
        ("10.0.0.1", "[2001:db8::1]:50123", "2001:db8::1"),
        ("10.0.0.1", "[2001:db8::1]", "2001:db8::1"),
        ("10.0.0.1", "2001:db8::1:443", "2001:db8::1:443"),
        ("198.51.100.1", "203.0.113.9:50123", "198.51.100.1"),
    ],
)
def test_client_address_is_taken_from_trusted_proxies_only(
    db, client: Browser, settings, peer: str, forwarded: str, seen: str
) -> None:
    settings.TRUSTED_PROXIES = [ip_network("10.0.0.0/8")]
    client.post(
        "/login",
        {"username": "x", "password": "y"},
        REMOTE_ADDR=peer,
        headers={"X-Forwarded-For": forwarded},
    )
    assert AuditRow.objects.get().address == seen


@pytest.mark.parametrize("change", [{"is_active": False}, {"is_admin": True}, {"password": "!"}])
def test_password_change_undoes_no_concurrent_change(ada, client, monkeypatch, change) -> None:
    def hash_slowly(account: Account, password: str) -> None:
        Account.objects.update(**change)
        set_password(account, password)

    sign_in(client)
    set_password = Account.set_password
    monkeypatch.setattr(Account, "set_password", hash_slowly)
    fields = {"current": PASSWORD, "new": "another good one", "again": "another good one"}
    assert client.post(reverse("password"), fields).status_code == 302
    assert Account.objects.filter(pk=ada.pk, **change).exists()


@pytest.mark.integration
def test_password_change_ends_other_sessions(ada, client: Browser) -> None:
    other = Browser()
    sign_in(client)
    sign_in(other)
    fields = {"current": PASSWORD, "new": "another good one", "again": "another good one"}
    assert client.post(reverse("password"), fields).status_code == 302
    assert client.get(reverse("password")).status_code == 200
    assert other.get(reverse("password")).status_code == 302
    assert sign_in(Browser(), "another good one").status_code == 302


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"current": "wrong", "new": "another good one", "again": "another good one"}, "incorrect"),
        ({"current": PASSWORD, "new": "another good one", "again": "different one"}, "t match"),
        ({"current": PASSWORD, "new": "short", "again": "short"}, "too short"),
        ({"current": PASSWORD, "new": "password123", "again": "password123"}, "too common"),
    ],
)
def test_weak_new_password_is_rejected(ada, client: Browser, fields, message: str) -> None:
    sign_in(client)
    response = client.post(reverse("password"), fields)
    assert response.status_code == 422
    assert message in response.text


@pytest.mark.integration
def test_password_change_throttles_guesses_of_the_current_password(ada, client, long_waits) -> None:
    """This protects an unattended session, and doesn't prevent the owner from signing in."""
    sign_in(client)
    fields = {"current": "wrong", "new": "another good one", "again": "another good one"}
    for _ in range(FREE_ATTEMPTS):
        assert errors(client.post(reverse("password"), fields)) == {"current"}
    right = client.post(reverse("password"), fields | {"current": PASSWORD})
    assert errors(right) == {"current"}
    assert sign_in(Browser()).status_code == 302


def test_first_admin_has_to_choose_a_password(db) -> None:
    first = bootstrap_admin()
    assert first
    browser = Browser()
    browser.post("/login", {"username": "admin", "password": first})
    assert browser.get("/").headers["Location"] == "/password"


def test_request_without_a_csrf_token_is_rejected(ada) -> None:
    browser = Browser(enforce_csrf_checks=True)
    response = sign_in(browser)
    assert response.status_code == 403
    assert select(response, "#error-page")


def test_theme_can_be_changed_without_scripts(client: Browser, db) -> None:
    response = client.post(reverse("theme"), {"theme": "dark", "next": "/login"})
    assert response.headers["Location"] == "/login"
    assert 'data-theme="dark"' in client.get("/login").text
    client.post(reverse("theme"), {"theme": 'hack"><script>'})
    assert 'data-theme="dark"' in client.get("/login").text
    client.post(reverse("theme"), {"theme": "system"})
    assert "data-theme" not in client.get("/login").text


@pytest.mark.integration
def test_password_of_a_new_account_is_shown_once(as_admin, cluster) -> None:
    fields = {"username": "grace", f"role-{cluster.pk}": int(Role.EDITOR)}
    response = as_admin.post(reverse("new_account"), fields)
    password = re.search(r'id="password-once">([^<]+)<', response.text)[1]
    grace = Account.objects.get(username="grace")
    assert grace.check_password(password)
    assert grace.must_change_password
    assert grace.role_on(cluster) is Role.EDITOR
    assert password not in as_admin.get(reverse("account", args=[grace.pk])).text
    assert password not in str(list(AuditRow.objects.values()))


def test_roles_can_be_granted_and_revoked(as_admin, cluster: Cluster) -> None:
    grace = Account.objects.create("grace", PASSWORD)
    ClusterGrant.objects.create(account=grace, cluster=cluster, role=Role.OPERATOR)
    url = reverse("account", args=[grace.pk])
    as_admin.post(url, {"is_active": "1", f"role-{cluster.pk}": int(Role.VIEWER)})
    assert grace.role_on(cluster) is Role.VIEWER
    as_admin.post(url, {"is_active": "1"})
    assert grace.role_on(cluster) is None


def test_admin_cannot_remove_their_own_access(as_admin) -> None:
    root = Account.objects.get(username="root")
    response = as_admin.post(reverse("account", args=[root.pk]), {"is_active": "1"})
    assert response.status_code == 422
    root.refresh_from_db()
    assert root.is_admin


def test_duplicate_account_name_is_rejected(as_admin, ada) -> None:
    response = as_admin.post(reverse("new_account"), {"username": "ada"})
    assert response.status_code == 422
    assert errors(response) == {"username"}


def test_temporary_password_is_neither_asked_again_nor_accepted_as_the_new_one(db) -> None:
    account = Account(username="newcomer")
    temporary = account.reset_password()
    browser = Browser()
    browser.force_login(account)
    form = dict.fromkeys(("new", "again"), temporary)
    assert browser.post(reverse("password"), form).status_code == 422
    assert Account.objects.get(pk=account.pk).must_change_password
    assert 'name="current"' not in browser.get(reverse("password")).text
    browser.post(reverse("password"), dict.fromkeys(form, "a password of my own"))
    assert not Account.objects.get(pk=account.pk).must_change_password


def test_outdated_form_does_not_enable_a_disabled_account(as_admin, ada) -> None:
    url = reverse("account", args=[ada.pk])
    shown = hidden(as_admin.get(url).text)
    assert as_admin.post(url, shown).status_code == 302
    assert as_admin.post(url, shown | {"is_active": "on"}).status_code == 422
    assert not Account.objects.get(pk=ada.pk).is_active


def test_spaces_around_the_name_are_ignored_at_sign_in(ada: Account, client: Browser) -> None:
    assert sign_in(client, username=" ada ").status_code == 302


@pytest.mark.integration
def test_first_sign_in_continues_to_the_opened_link(ada: Account, client: Browser) -> None:
    temporary = ada.reset_password()
    page = client.get(sign_in(client, temporary, next="/guides?from=link").url)
    changed = form_with(page, "new").submit(client, {"new": PASSWORD, "again": PASSWORD})
    assert changed.url == "/guides?from=link"


@pytest.mark.integration
def test_suspended_role_is_explained_and_not_changed_without_effect(ada: Account) -> None:
    cluster = Cluster.objects.create(slug="one", name="one", endpoints="http://127.0.0.1:1")
    ada.grants.create(cluster=cluster, role=Role.VIEWER, needs_own_user=True)
    admin = browser_of(make_account("root"))
    name = f"role-{cluster.pk}"

    def save(**entered: str):
        page = admin.get(reverse("account", args=[ada.pk]))
        return form_with(page, name).submit(admin, entered)

    refused = save(**{name: "3"})
    assert "suspended" in states(refused) and error_with_focus(refused) == name
    assert save().status_code == 302
    assert ada.role_on(cluster) is None and not AuditRow.objects.exists()
    save(**{name: ""})
    save(**{name: "3"})
    assert ada.role_on(cluster) is Role.OPERATOR


def test_missing_account_is_not_reported_in_the_words_of_django(db) -> None:
    page = browser_of(make_account("root")).get(reverse("account", args=[999]))
    assert page.status_code == 404 and "given query" not in page.text


@pytest.mark.integration
def test_password_reset_lifts_the_delay_after_wrong_passwords(ada, client: Browser) -> None:
    for _ in range(FREE_ATTEMPTS):
        sign_in(client, "wrong")
    LoginFailure.objects.update(at=now() + timedelta(minutes=10))  # so that the delay can't end
    assert sign_in(client).status_code == 429
    page = browser_of(make_account("root")).post(reverse("reset_password", args=[ada.pk]))
    assert sign_in(client, page.context["password"]).status_code == 302


@pytest.mark.parametrize(
    ("name", "is_taken"),
    [
        ("ärger weiß", True),
        ("A\u0308rger Weiß", True),
        ("Ärger  Weiß", True),
        ("Ärger Weiss", False),
    ],
)
def test_account_name_that_looks_like_another_is_refused(db, name: str, is_taken: bool) -> None:
    make_account("Ärger Weiß")
    page = browser_of(make_account("root")).post(reverse("new_account"), {"username": name})
    assert errors(page) == ({"username"} if is_taken else set())


def test_account_signs_in_with_its_name_as_shown(db, client: Browser) -> None:
    root = browser_of(make_account("root"))
    page = root.post(reverse("new_account"), {"username": "ada  king"})
    assert sign_in(client, page.context["password"], username="ada king").status_code == 302


@pytest.mark.parametrize("box", ["is_active", "is_admin"])
def test_error_about_own_access_is_at_the_cleared_box(db, box: str) -> None:
    root = make_account("root")
    browser = browser_of(root)
    form = form_with(browser.get(reverse("account", args=[root.pk])), box)
    assert errors(form.submit(browser, {box: None})) == {box}


@pytest.mark.integration
def test_sidebar_offers_backups_only_to_accounts_that_may_open_them(db) -> None:
    cluster = Cluster.objects.create(slug="one", name="one", endpoints="http://127.0.0.1:1")
    olga = browser_of(make_account("olga", cluster, Role.OPERATOR))
    root = browser_of(make_account("root"))
    link = f"a[href='{reverse('snapshots', args=['one'])}']"
    assert select(olga.get(reverse("password")), link)
    Cluster.objects.update(asks_sign_in=True)
    assert not select(olga.get(reverse("password")), link)
    assert select(root.get(reverse("password")), link)
