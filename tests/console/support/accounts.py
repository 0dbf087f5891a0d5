"""Accounts and signed-in test clients."""

from __future__ import annotations

from django.test import Client as Browser

from console.domain.roles import Role
from console.models import Account, Cluster, ClusterGrant


def make_account(name: str, cluster: Cluster | None = None, role: Role | None = None) -> Account:
    account = Account(username=name, is_admin=role is None and name == "root")
    account.set_unusable_password()  # the sign-in tests cover hashing
    account.save()
    if cluster and role:
        ClusterGrant.objects.create(account=account, cluster=cluster, role=role)
    return account


def browser_of(account: Account | None) -> Browser:
    browser = Browser()
    if account:
        browser.force_login(account)
    return browser
