"""The forms for signing in, passwords and accounts."""

from __future__ import annotations

from typing import Any

from django import forms
from django.conf import settings
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.password_validation import validate_password
from django.contrib.sessions.models import Session
from django.utils import timezone

from console.domain.names import as_typed
from console.domain.roles import Role
from console.models import Account, Cluster, ClusterGrant, LinkRequest
from console.web import sign_in_attempts
from console.web.forms import CodeInput, Form, PasswordField, SettingsForm
from console.web.layout import THEMES

SUSPENDED = (
    "This role is suspended. It belongs to a team, so it applies only while the connection asks "
    "each person for their own etcd user."
)
CHANGE_HAS_NO_EFFECT = (
    "Another role would be suspended too, so nothing was saved. Edit the connection and turn on "
    "“Ask each person for their own etcd user”. Or, to give this account the permissions of the "
    "connection's shared etcd user, save it with no role, and then choose the role again."
)


class SignInForm(Form):
    username = forms.CharField(label="Name", max_length=150)
    password = PasswordField()


class ThemeForm(Form):
    theme = forms.ChoiceField(choices=[(name, name) for name in THEMES])


class PasswordForm(Form):
    current = PasswordField(label="Current password")
    new = PasswordField(label="New password")
    again = PasswordField(label="Confirm new password")

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if self.request.user.must_change_password:
            # Don't ask for the temporary password, because the user has just signed in with it.
            del self.fields["current"]

    def clean(self) -> None:
        """Raise `ValidationError` if the current password is wrong or was tried too often, or if
        the new password is unchanged or differs from its confirmation."""
        if self.errors:
            return
        account = self.request.user
        data = self.cleaned_data
        if "current" in self.fields:
            self._check_current_password(account)
        if data["new"] != data["again"]:
            raise forms.ValidationError({"again": "The new passwords don't match."})
        if account.check_password(data["new"]):
            raise forms.ValidationError({"new": "Choose a password other than your current one."})
        try:
            validate_password(data["new"], account)
        except forms.ValidationError as error:
            self.add_error("new", " ".join(error.messages))

    def _check_current_password(self, account: Account) -> None:
        try:
            attempt = sign_in_attempts.begin(
                account.username, f"account:{account.pk}", is_known=True
            )
        except sign_in_attempts.TooManyAttempts as error:
            raise forms.ValidationError({"current": str(error)}) from None
        if not account.check_password(self.cleaned_data["current"]):
            raise forms.ValidationError({"current": "Your current password is incorrect."})
        attempt.succeeded()


class NameForm(Form):
    username = forms.CharField(label="Name", widget=CodeInput)

    def __init__(self, *args: Any, account: Account, **options: Any) -> None:
        super().__init__(*args, initial={"username": account.username}, **options)
        self.account = account

    def clean_username(self) -> str:
        username: str = self.cleaned_data["username"]
        if username != self.account.username:
            username = as_typed(username)
            self.account.check_name(username)
        return username


def identity_of(subject: str) -> str:
    """Return the `Account.identity` for the user ID `subject` at the OpenID provider."""
    return f"{settings.OIDC_ISSUER.rstrip('/')}|{subject}"


class LinkForm(Form):
    """Links an existing account to a user of the OpenID provider, for single sign-on."""

    subject = forms.CharField(
        label="User ID at the provider", widget=CodeInput, max_length=255, strip=False
    )

    def __init__(self, *args: Any, account: Account, **options: Any) -> None:
        super().__init__(*args, **options)
        self.account = account

    def clean_subject(self) -> str:
        """Raise `ValidationError` if the user ID is already linked to an account."""
        subject: str = self.cleaned_data["subject"]
        if owner := Account.objects.filter(identity=identity_of(subject)).first():
            raise forms.ValidationError(f"This ID is already linked to the account {owner}.")
        return subject

    def save(self) -> None:
        """Link the account, and invalidate its sessions and its previous password or identity."""
        account = self.account
        account.identity = identity_of(self.cleaned_data["subject"])
        account.save(update_fields=["identity"])
        account.set_unusable_password()
        account.must_change_password = False
        account.save_password()
        end_sessions(account)
        account.link_requests.all().delete()
        LinkRequest.objects.filter(identity=account.identity).delete()


class AccountForm(NameForm, SettingsForm):
    """A new or existing account, with a field `role-<pk>` for each cluster."""

    is_active = forms.BooleanField(
        label="Allow sign-in",
        help_text="Clearing this signs the person out, and their open pages stop updating.",
        required=False,
    )
    is_admin = forms.BooleanField(
        label="Console admin",
        help_text="Has full access to all clusters, connections, accounts and the audit log.",
        required=False,
    )

    def __init__(self, *args: Any, account: Account, **options: Any) -> None:
        super().__init__(*args, account=account, **options)
        del self.fields["username" if account.pk else "is_active"]
        self.initial = {"is_active": account.is_active, "is_admin": account.is_admin}
        self._suspended = set()
        for grant in account.grants.select_related("cluster") if account.pk else ():
            self.initial[f"role-{grant.cluster_id}"] = grant.role
            if grant.is_suspended:
                self._suspended.add(f"role-{grant.cluster_id}")
        choices = [("", "no role"), *((role.value, role.label) for role in Role)]
        self.grants = []
        for cluster in Cluster.objects.all():
            name = f"role-{cluster.pk}"
            self.fields[name] = forms.TypedChoiceField(
                label=cluster.name,
                help_text=SUSPENDED if name in self._suspended else "",
                choices=choices,
                coerce=int,
                required=False,
            )
            self.grants.append((cluster, self[name]))

    def clean(self) -> None:
        data = self.cleaned_data
        for name in ("is_active", "is_admin"):
            if self.account == self.request.user and not data[name]:
                self.add_error(name, "You can't remove your own access. Ask another admin.")
        for name in self._suspended:
            if data.get(name) and name in self.changed_data:
                self.add_error(name, CHANGE_HAS_NO_EFFECT)

    def describe_changes(self) -> str:
        """Describe only the checkboxes. Each changed role has a separate row in the audit log."""
        return "; ".join(text for name, text in self.changes().items() if name.startswith("is_"))

    def save(self) -> None:
        account = self.account
        data = self.cleaned_data
        account.is_admin = data["is_admin"]
        account.is_active = data.get("is_active", True)
        account.save(update_fields=["is_admin", "is_active"] if account.pk else None)
        if "is_active" in self.changed_data:
            end_sessions(account)
        for cluster, field in self.grants:
            if role := data[field.name]:
                ClusterGrant.objects.update_or_create(
                    account=account, cluster=cluster, defaults={"role": role}
                )
            else:
                account.grants.filter(cluster=cluster).delete()


def end_sessions(account: Account) -> None:
    for session in Session.objects.filter(expire_date__gt=timezone.now()):
        if session.get_decoded().get(SESSION_KEY) == str(account.pk):
            session.delete()
