"""Signing in with OpenID Connect, at a provider that speaks the whole protocol."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import requests
from django.test import Client as Browser
from django.urls import reverse

from console.domain.accounts.group_roles import access_of, parse_roles
from console.domain.roles import Role
from console.models import Account, AuditRow, Cluster
from tests.console.support.pages import text_of
from tests.support.oidc_provider import CLIENT, PASSWORD, running_provider

pytestmark = pytest.mark.django_db
PEOPLE = {"ada": ["platform"], "bob": ["shop", "other"], "eve": []}


@pytest.fixture(scope="module")
def provider() -> Iterator[str]:
    people = {
        name: {"preferred_username": name, "groups": groups} for name, groups in PEOPLE.items()
    }
    with running_provider(people) as server:
        yield server.issuer


@pytest.fixture(autouse=True)
def clusters(settings: Any, provider: str) -> None:
    for slug in ("prod", "test"):
        Cluster.objects.create(slug=slug, name=slug, endpoints="http://127.0.0.1:1")
    settings.OIDC_ISSUER = provider
    settings.OIDC_CLIENT_ID, settings.OIDC_CLIENT_SECRET = CLIENT, PASSWORD
    settings.OIDC_ROLES = parse_roles("platform=admin, shop=editor@prod, shop=viewer")


def sign_in(name: str) -> Any:
    """The last response; `wsgi_request.user` is who is signed in."""
    browser = Browser()
    start = browser.get(reverse("sso_start"), {"next": "/accounts"})
    assert start.status_code == 302
    there = requests.get(f"{start['Location']}&sub={name}", allow_redirects=False, timeout=60)
    return browser.get(there.headers["Location"].removeprefix("http://testserver"))


def roles_of(name: str) -> dict[str, Role | None]:
    account = Account.objects.get(username=name)
    return {cluster.slug: account.role_on(cluster) for cluster in Cluster.objects.all()}


def test_groups_decide_on_roles_at_each_sign_in(settings: Any) -> None:
    answer = sign_in("bob")
    assert answer["Location"] == "/accounts"
    assert answer.wsgi_request.user.username == "bob"
    assert roles_of("bob") == {"prod": Role.EDITOR, "test": Role.VIEWER}
    settings.OIDC_ROLES = parse_roles("shop=operator@test")
    sign_in("bob")
    assert roles_of("bob") == {"prod": None, "test": Role.OPERATOR}
    assert Account.objects.count() == 1


def test_admins_group_makes_admins_of_the_console() -> None:
    assert sign_in("ada").wsgi_request.user.is_admin


def test_person_without_a_role_is_refused_and_noted() -> None:
    answer = sign_in("eve")
    assert answer.status_code == 403 and text_of(answer, "[role=alert], #error-page")
    assert not Account.objects.exists()
    assert AuditRow.objects.get().outcome == "refused"


def test_account_with_a_password_is_not_taken_over() -> None:
    own = Account.objects.create("bob", "a long password", is_admin=True)
    answer = sign_in("bob")
    assert answer.status_code == 403 and "another account" in answer.text
    own.refresh_from_db()
    assert own.is_admin and not own.identity


def test_unrequested_response_is_rejected() -> None:
    answer = Browser().get(reverse("sso_end"), {"code": "x", "state": "y"})
    assert answer.status_code == 401


def test_silent_provider_is_reported(settings: Any) -> None:
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    answer = Browser().get(reverse("sso_start"))
    assert answer.status_code == 502 and "does not answer" in answer.text


def test_highest_role_counts() -> None:
    rules = parse_roles("a=viewer, b=editor, b=operator@prod, *=viewer@test")
    access = access_of(rules, ["a", "b"])
    assert (access.role_on("prod"), access.role_on("x")) == (Role.OPERATOR, Role.EDITOR)
    assert access_of(rules, []).clusters == {"test": Role.VIEWER}


@pytest.mark.parametrize("text", ["a", "=viewer", "a=boss", "a=@prod"])
def test_invalid_rules_are_explained(text: str) -> None:
    with pytest.raises(ValueError, match="GROUP=ROLE"):
        parse_roles(text)
