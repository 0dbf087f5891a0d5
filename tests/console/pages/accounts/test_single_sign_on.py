"""Sign-in with OpenID Connect, against a test provider that implements the full protocol."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from copy import deepcopy
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
import requests
from django.core.management import call_command
from django.test import Client as Browser
from django.urls import reverse
from joserfc.jwk import RSAKey

from console.domain.accounts.group_roles import access_of, parse_roles
from console.domain.roles import Role
from console.models import Account, AuditRow, Cluster, ClusterGrant
from console.pages.accounts.single_sign_on import NotAllowed, account_of
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import errors, states, text_of
from tests.support.access.certificates import Authority
from tests.support.access.machine_trust import (
    ACCEPTED_CHAINS,
    PLACES,
    REFUSED_CHAINS,
    install_authority,
    install_chain,
)
from tests.support.programs.oidc_provider import CLIENT, PASSWORD, Provider, running_provider

pytestmark = [pytest.mark.integration, pytest.mark.django_db]
PEOPLE = {"ada": ["platform"], "bob": ["shop", "other"], "eve": [], "bob ": ["shop"]}
UNUSUAL_CLAIMS: dict[str, Any] = {
    "groups-in-user-info": {"user_info": {"groups": ["platform"]}},
    "other-user-info": {"user_info": {"sub": "ada", "groups": ["platform"]}},
    "other-audience": {"aud": f"{CLIENT}-2", "azp": CLIENT, "groups": ["platform"]},
    "group-objects": {"groups": [{"name": "platform"}]},
}


@pytest.fixture(scope="module")
def provider() -> Iterator[str]:
    people = {
        name: {"preferred_username": name, "groups": groups} for name, groups in PEOPLE.items()
    }
    with running_provider(people | UNUSUAL_CLAIMS) as server:
        yield server.issuer


@pytest.fixture(autouse=True)
def clusters(settings: Any, provider: str) -> None:
    for slug in ("prod", "test"):
        Cluster.objects.create(slug=slug, name=slug, endpoints="http://127.0.0.1:1")
    settings.OIDC_ISSUER = provider
    settings.OIDC_CLIENT_ID, settings.OIDC_CLIENT_SECRET = CLIENT, PASSWORD
    settings.OIDC_ROLES = parse_roles("platform=admin, shop=editor@prod, shop=viewer")


def sign_in(name: str, browser: Browser | None = None) -> Any:
    """Sign in at the provider as `name`, and return the console's response to the callback."""
    browser = browser or Browser()
    start = browser.get(reverse("sso_start"), {"next": "/accounts"})
    assert start.status_code == 302
    authorization = requests.get(
        f"{start['Location']}&sub={name}", allow_redirects=False, timeout=60
    )
    return browser.get(authorization.headers["Location"].removeprefix("http://testserver"))


def roles_of(name: str) -> dict[str, Role | None]:
    account = Account.objects.get(username=name)
    return {cluster.slug: account.role_on(cluster) for cluster in Cluster.objects.all()}


def test_sso_groups_determine_the_roles_at_each_sign_in(settings: Any) -> None:
    response = sign_in("bob")
    assert response["Location"] == "/accounts"
    assert response.wsgi_request.user.username == "bob"
    assert roles_of("bob") == {"prod": Role.EDITOR, "test": Role.VIEWER}
    settings.OIDC_ROLES = parse_roles("shop=operator@test")
    sign_in("bob")
    assert roles_of("bob") == {"prod": None, "test": Role.OPERATOR}
    assert Account.objects.count() == 1


def test_sso_audits_each_change_of_a_role_once(settings: Any) -> None:
    for rules in ("shop=editor@prod", "shop=editor@prod", "shop=viewer", "platform=admin"):
        settings.OIDC_ROLES = parse_roles(rules)
        sign_in("bob")
    rows = AuditRow.objects.filter(action="change account role").order_by("cluster_name", "pk")
    assert [(row.cluster.slug, row.detail) for row in rows] == [
        ("prod", "prod: no role → editor"),
        ("prod", "prod: editor → viewer"),
        ("prod", "prod: viewer → no role"),
        ("test", "test: no role → viewer"),
        ("test", "test: viewer → no role"),
    ]
    assert {(row.account_name, row.target) for row in rows} == {("single sign-on", "bob")}


def test_sso_does_not_give_a_team_account_the_shared_etcd_user() -> None:
    sign_in("bob")
    ClusterGrant.objects.filter(cluster__slug="prod").update(needs_own_user=True)
    sign_in("bob")
    assert roles_of("bob") == {"prod": None, "test": Role.VIEWER}


def test_unreachable_provider_is_reported_without_internal_details(settings: Any, caplog) -> None:
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    page = Browser().get(reverse("sso_start"))
    assert "isn't responding" in text_of(page, "[role=alert]")
    assert "ConnectionPool" not in page.text and "ConnectionPool" in caplog.text


def test_sso_member_of_the_admin_group_becomes_a_console_admin() -> None:
    assert sign_in("ada").wsgi_request.user.is_admin


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("is_trusted", "status"), [(True, 302), (False, 502)])
def test_sso_trusts_the_certificate_authorities_of_the_system(
    settings: Any, tmp_path, monkeypatch, place: str, is_trusted: bool, status: int
) -> None:
    authority, tls = Authority(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("provider", "127.0.0.1").write(tmp_path, "provider"))
    install_authority(authority if is_trusted else Authority(), place, tmp_path, monkeypatch)
    with running_provider({}, tls) as server:
        settings.OIDC_ISSUER = server.issuer
        response = Browser().get(reverse("sso_start"))
    assert response.status_code == status
    assert ("certificate is not trusted" in response.text) != is_trusted


@pytest.mark.parametrize("case", [*ACCEPTED_CHAINS, *REFUSED_CHAINS])
def test_sso_checks_a_chain_alike_on_every_python(
    settings: Any, tmp_path, monkeypatch, case
) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*install_chain(case, tmp_path, monkeypatch).write(tmp_path, "provider"))
    with running_provider({}, tls) as server:
        settings.OIDC_ISSUER = server.issuer
        response = Browser().get(reverse("sso_start"))
    if case in REFUSED_CHAINS:
        assert REFUSED_CHAINS[case] in text_of(response, "[role=alert]")
    else:
        assert response.status_code == 302


def test_form_of_an_sso_account_says_that_the_provider_sets_its_roles() -> None:
    account = sign_in("ada", browser := Browser()).wsgi_request.user
    assert "single sign-on" in browser.get(reverse("account", args=[account.pk])).text


def test_sso_user_without_a_role_is_rejected_and_audited() -> None:
    response = sign_in("eve")
    assert response.status_code == 403 and text_of(response, "[role=alert], #error-page")
    assert not Account.objects.exists()
    assert AuditRow.objects.get().outcome == "refused"


def test_sso_does_not_take_over_an_account_with_a_password() -> None:
    local_account = Account.objects.create("bob", "a long password", is_admin=True)
    response = sign_in("bob")
    assert response.status_code == 403 and "already exists" in response.text
    local_account.refresh_from_db()
    assert local_account.is_admin and not local_account.identity


def test_sso_name_with_a_trailing_space_does_not_imitate_another_account() -> None:
    Account.objects.create("bob", "a long password")
    assert sign_in("bob%20").status_code == 403
    assert Account.objects.count() == 1


def test_refused_sso_sign_in_removes_the_old_roles_and_sessions(settings: Any) -> None:
    browser = sign_in("ada").client
    assert browser.get(reverse("password")).status_code == 200
    settings.OIDC_ROLES = parse_roles("shop=viewer")
    assert sign_in("ada").status_code == 403
    assert roles_of("ada") == {"prod": None, "test": None}
    assert browser.get(reverse("password")).status_code == 302


def test_sso_account_cannot_get_or_use_a_password() -> None:
    browser, account = sign_in("ada").client, Account.objects.get()
    assert browser.post(reverse("reset_password", args=[account.pk])).status_code == 403
    form = {"username": "ada", "password": account.reset_password()}
    assert Browser().post(reverse("login"), form).status_code == 401


def test_id_token_with_another_nonce_is_rejected() -> None:
    browser = Browser()
    start = browser.get(reverse("sso_start"))["Location"].replace("nonce=", "nonce=x")
    callback = requests.get(f"{start}&sub=ada", allow_redirects=False, timeout=60)
    assert browser.get(callback.headers["Location"]).status_code == 401


def test_session_of_unfinished_sign_ins_is_small_and_expires_early() -> None:
    browser, start = Browser(), reverse("sso_start")
    assert browser.get(start, headers={"Host": "testserver:" + "0" * 300}).status_code == 400
    locations = [browser.get(start)["Location"] for _ in range(30)]
    assert len(browser.session.keys()) < 25
    assert browser.session.get_expiry_age() == 3600
    callback = requests.get(f"{locations[-2]}&sub=ada", allow_redirects=False, timeout=60)
    assert browser.get(callback.headers["Location"]).status_code == 302
    assert browser.session.get_expiry_age() > 3600


def test_sso_callback_without_a_started_sign_in_is_rejected() -> None:
    response = Browser().get(reverse("sso_end"), {"code": "x", "state": "y"})
    assert response.status_code == 401
    assert not AuditRow.objects.exists()


@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("groups-in-user-info", 302),
        ("other-user-info", 401),
        ("other-audience", 401),
        ("group-objects", 403),
    ],
)
def test_sso_with_unusual_claims_admits_only_verified_groups(name: str, status: int) -> None:
    assert sign_in(name).status_code == status


def test_sso_error_text_without_a_started_sign_in_is_not_shown() -> None:
    response = Browser().get(reverse("sso_end"), {"error": "x", "error_description": "Call 555"})
    assert response.status_code == 401 and "Call 555" not in response.text


def test_sso_error_without_a_description_does_not_end_in_a_colon() -> None:
    browser = Browser()
    state = dict(parse_qsl(urlsplit(browser.get(reverse("sso_start")).url).query))["state"]
    response = browser.get(reverse("sso_end"), {"error": "access_denied", "state": state})
    assert response.context["error"].endswith("failed: access_denied")


def test_account_that_is_enabled_again_has_no_sessions() -> None:
    admin, browser = sign_in("ada").client, sign_in("bob").client
    url = reverse("account", args=[Account.objects.get(username="bob").pk])
    for form, status in (({"is_active": "on"}, 200), ({}, 302), ({"is_active": "on"}, 302)):
        admin.post(url, form)
        assert browser.get(reverse("password")).status_code == status
    assert sign_in("bob").status_code == 302


def test_unreachable_sso_provider_is_reported(settings: Any) -> None:
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    response = Browser().get(reverse("sso_start"))
    assert response.status_code == 502 and "t responding" in response.text


def test_highest_role_of_a_users_groups_applies() -> None:
    rules = parse_roles("a=viewer, b=editor, b=operator@prod, *=viewer@test")
    access = access_of(rules, ["a", "b"])
    assert (access.role_on("prod"), access.role_on("x")) == (Role.OPERATOR, Role.EDITOR)
    assert access_of(rules, []).clusters == {"test": Role.VIEWER}


def test_quoted_group_may_contain_commas() -> None:
    rules = parse_roles('a=viewer, "CN=Ops,OU=admin,DC=com" = editor@prod,"b, c"=admin,x=y=viewer')
    assert [rule.group for rule in rules] == ["a", "CN=Ops,OU=admin,DC=com", "b, c", "x=y"]
    assert access_of(rules, ["CN=Ops,OU=admin,DC=com"]).clusters == {"prod": Role.EDITOR}


@pytest.mark.parametrize(
    "text",
    ["a", "=viewer", "a=boss", "a=@prod", "a=admin@", "CN=a,DC=b=admin", '"a=admin', '""=admin'],
)
def test_invalid_group_role_mapping_is_rejected_with_the_expected_syntax(text: str) -> None:
    with pytest.raises(ValueError, match="GROUP=ROLE"):
        parse_roles(text)


@pytest.mark.parametrize(("expected", "status"), [("a+b=", 302), ("a%2Bb%3D", 302), ("c", 401)])
def test_client_secret_is_sent_as_the_provider_expects(
    settings: Any, expected: str, status: int
) -> None:
    with running_provider({"ada": {"groups": ["platform"]}}) as server:
        server.expected_secret = expected
        settings.OIDC_ISSUER, settings.OIDC_CLIENT_SECRET = server.issuer, "a+b="
        assert sign_in("ada").status_code == status


@pytest.mark.parametrize(("subject", "groups"), [("1", {"platform": False}), ("", ["platform"])])
def test_denied_group_or_empty_subject_gets_no_account(rf, subject: str, groups: Any) -> None:
    with pytest.raises(NotAllowed):
        account_of(rf.get("/"), {"sub": subject, "groups": groups, "preferred_username": "eve"})


def test_sso_works_after_the_provider_replaces_its_key_under_the_same_id(settings: Any) -> None:
    with running_provider({"ada": {"groups": ["platform"]}}) as server:
        settings.OIDC_ISSUER = server.issuer
        assert sign_in("ada").status_code == 302
        server.key = RSAKey.generate_key(2048, parameters={"kid": "one"})
        assert sign_in("ada").status_code == 302


def test_signing_in_again_does_not_renew_a_copy_of_the_session_cookie() -> None:
    browser, thief = sign_in("ada").client, Browser()
    thief.cookies = deepcopy(browser.cookies)
    sign_in("ada", browser)
    assert browser.get(reverse("accounts")).status_code == 200
    assert thief.get(reverse("accounts")).status_code == 302


@pytest.mark.parametrize("identity", ["", "https://former.example|17"])
def test_admin_links_a_refused_sign_on_to_the_existing_account(identity: str) -> None:
    account = Account.objects.create("bob", "a long password")
    Account.objects.update(identity=identity, must_change_password=True)
    admin, old_session = browser_of(make_account("root")), browser_of(account)
    assert sign_in("bob").status_code == 403
    assert "link-request" in states(admin.get(reverse("accounts")))
    url = reverse("link_account", args=[account.pk])
    admin.post(url, admin.get(url).context["form"].initial)

    assert "link-request" not in states(admin.get(reverse("accounts")))
    assert old_session.get(reverse("password")).status_code == 302
    linked = sign_in("bob").wsgi_request.user
    assert linked.pk == account.pk
    assert not linked.has_usable_password() and not linked.must_change_password
    assert AuditRow.objects.get(action="link account").detail.endswith("|bob")


def test_identity_cannot_be_linked_to_two_accounts() -> None:
    url = reverse("link_account", args=[make_account("root").pk])
    assert errors(sign_in("ada").client.post(url, {"subject": "ada"})) == {"subject"}


def test_admin_cannot_link_their_own_account() -> None:
    account = make_account("root")
    browser_of(account).post(reverse("link_account", args=[account.pk]), {"subject": "ada"})
    assert not Account.objects.get().identity


def test_command_gives_an_sso_account_a_password_if_asked_to_unlink(capsys, monkeypatch) -> None:
    check = "console.management.commands.reset_password._require_existing_database"
    monkeypatch.setattr(check, lambda: None)  # the tests' database has no file
    sign_in("ada")
    call_command("reset_password", "ada", "--unlink")
    password = capsys.readouterr().out.splitlines()[0].split()[-1]
    assert Account.objects.get().check_password(password)


@pytest.fixture
def own_provider(settings: Any, clusters: None) -> Iterator[Provider]:
    """A provider that a test may change. It knows one admin, ada."""
    with running_provider({"ada": {"groups": ["platform"]}}) as server:
        settings.OIDC_ISSUER = server.issuer
        yield server


def last_sign_in() -> str:
    return AuditRow.objects.filter(action="sign in").latest("pk").detail


@pytest.mark.parametrize(
    ("claims", "detail"),
    [
        ({"roles": ["platform"]}, "The claim 'groups' is missing"),
        ({"roles": ["platform"]}, "'roles'"),
        ({"_claim_names": {"groups": "src1"}}, "more than 200 groups"),
    ],
)
def test_missing_groups_are_explained_and_leave_the_account_unchanged(
    own_provider: Provider, claims: dict, detail: str
) -> None:
    browser = sign_in("ada").client
    own_provider.people = {"ada": claims}
    response = sign_in("ada")
    assert response.status_code == 403 and not response.wsgi_request.user.is_authenticated
    assert "didn't send your groups" in text_of(response, "[role=alert]")
    assert detail in last_sign_in()
    assert browser.get(reverse("accounts")).status_code == 200


def test_missing_groups_give_only_the_roles_of_all_users_with_a_warning(
    own_provider: Provider, settings: Any
) -> None:
    settings.OIDC_ROLES = parse_roles("platform=admin, *=viewer")
    sign_in("ada")
    own_provider.people = {"ada": {}}
    for is_first in (True, False):
        page = sign_in("ada").client.get(reverse("password"))
        assert ("send your groups" in page.text) == is_first
        assert roles_of("ada") == {"prod": Role.VIEWER, "test": Role.VIEWER}
        assert "'groups' is missing" in last_sign_in()


def test_missing_groups_are_not_reported_if_no_rule_needs_them(
    own_provider: Provider, settings: Any
) -> None:
    settings.OIDC_ROLES, own_provider.people = parse_roles("*=viewer"), {"ada": {}}
    assert "send your groups" not in sign_in("ada").client.get(reverse("password")).text
    assert last_sign_in() == ""


@pytest.mark.parametrize(
    ("groups", "status", "detail"),
    [
        (["shop", "a, b"], 302, "'shop', 'a, b'"),
        (["/platform"], 403, "'/platform'"),
        ([], 403, "none"),
    ],
)
def test_audit_log_lists_the_groups_that_arrived(
    own_provider: Provider, groups: list[str], status: int, detail: str
) -> None:
    own_provider.people = {"ada": {"groups": groups}}
    assert sign_in("ada").status_code == status
    assert last_sign_in().endswith(f"Groups received: {detail}.")


@pytest.mark.parametrize(
    ("offered", "setting", "expected"),
    [
        (["openid", "groups"], "", "openid email profile groups"),
        (["openid"], "", "openid email profile"),
        (["openid", "groups"], "openid email", "openid email"),
    ],
)
def test_groups_scope_is_requested_by_default_if_it_is_offered(
    own_provider: Provider, settings: Any, offered: list[str], setting: str, expected: str
) -> None:
    own_provider.metadata, settings.OIDC_SCOPE = {"scopes_supported": offered}, setting
    location = Browser().get(reverse("sso_start"))["Location"]
    assert dict(parse_qsl(urlsplit(location).query))["scope"] == expected


@pytest.mark.parametrize(("allowed", "status"), [("openid email profile", 302), ("openid", 401)])
def test_sign_in_is_repeated_once_without_a_rejected_groups_scope(
    own_provider: Provider, allowed: str, status: int
) -> None:
    own_provider.metadata = {"scopes_supported": ["openid", "groups"]}
    own_provider.allowed_scopes = set(allowed.split())
    again = sign_in("ada")
    callback = requests.get(f"{again['Location']}&sub=ada", allow_redirects=False, timeout=60)
    response = again.client.get(callback.headers["Location"])
    assert response.status_code == status
    assert response.get("Location") == ("/accounts" if status == 302 else None)


def test_name_is_read_from_user_info_if_the_id_token_has_none(own_provider: Provider) -> None:
    claims = {"groups": ["platform"], "user_info": {"preferred_username": "ada"}}
    own_provider.people = {"5f0c7a52": claims}
    assert sign_in("5f0c7a52").wsgi_request.user.username == "ada"


def test_provider_without_signing_keys_is_reported(own_provider: Provider) -> None:
    own_provider.publishes_key = False
    assert "publishes no signing keys" in text_of(sign_in("ada"), "[role=alert]")


@pytest.mark.parametrize("others", [[], ["client_secret_basic"]])
def test_client_secret_is_posted_if_the_provider_requires_it(
    own_provider: Provider, others: list[str]
) -> None:
    methods = [*others, "client_secret_post"]
    own_provider.metadata = {"token_endpoint_auth_methods_supported": methods}
    own_provider.auth_method = "client_secret_post"
    assert sign_in("ada").status_code == 302


def test_wrong_client_secret_is_reported_with_its_setting(own_provider: Provider) -> None:
    own_provider.expected_secret = "another"
    assert "KEYDECK_OIDC_CLIENT_SECRET" in text_of(sign_in("ada"), "[role=alert]")


def test_unsigned_id_token_is_refused(settings: Any) -> None:
    with running_provider({"ada": {"groups": ["platform"]}}) as server:
        settings.OIDC_ISSUER, server.algorithm = server.issuer, "none"
        assert sign_in("ada").status_code == 401


def test_audit_log_names_a_cluster_that_a_rule_does_not_find(
    own_provider: Provider, settings: Any
) -> None:
    settings.OIDC_ROLES = parse_roles("shop=editor@mistyped, other=viewer@unrelated")
    own_provider.people = {"ada": {"groups": ["shop"]}}
    sign_in("ada")
    assert "unknown cluster: mistyped. " in last_sign_in()
