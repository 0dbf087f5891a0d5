"""A request can't give access after its own account has lost it."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.models import Account, AuditRow
from console.web import access
from tests.console.support.accounts import browser_of, make_account

pytestmark = pytest.mark.integration

CONNECTION = {
    "name": "x",
    "endpoints": "http://127.0.0.1:1",
    "environment": "production",
    "colour": "red",
}
FORMS = {
    "account": {"is_active": "on", "is_admin": "on"},
    "new_account": {"username": "second", "is_admin": "on"},
    "reset_password": {},
    "rename_account": {"username": "second"},
    "link_account": {"subject": "17"},
    "delete_account": {},
    "new_cluster": CONNECTION,
    "edit_cluster": CONNECTION,
    "new_user": {"name": "second", "password": "a password", "again": "a password"},
}


@pytest.mark.parametrize("change", [{"is_active": False}, {"is_admin": False}, {"password": "!"}])
@pytest.mark.parametrize("page", FORMS)
def test_write_after_lost_access_is_rejected(cluster, monkeypatch, settings, page, change) -> None:
    def admit_and_revoke(*args):
        refusal = admit(*args)
        Account.objects.update(**change)
        accounts.extend(Account.objects.values())
        return refusal

    accounts: list[object] = []
    root, admit = make_account("root"), access.admit
    monkeypatch.setattr(access, "admit", admit_and_revoke)
    settings.OIDC_ISSUER = "https://login.example"
    other = make_account("other")
    args = {
        "rename_account": [other.pk],
        "link_account": [other.pk],
        "delete_account": [other.pk],
        "account": [root.pk],
        "reset_password": [root.pk],
        "edit_cluster": [cluster.slug],
        "new_user": [cluster.slug],
    }
    response = browser_of(root).post(reverse(page, args=args.get(page)), FORMS[page])
    assert response.status_code == 403
    assert list(Account.objects.values()) == accounts
    assert AuditRow.objects.get().outcome == "refused"
