"""The check for users with an empty password, which etcd reveals only to a sign-in attempt."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

from django import forms
from django.core import signing
from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import recorded
from console.cluster_api import auth
from console.domain.roles import Role
from console.equivalents.etcdctl import Unquoted
from console.pages.users.forms import ctl, users_context, with_error_pages
from console.web.access import WriteRequest, allow
from console.web.forms import Form

PASSWORDS_TRIED_MAX = 50
"""The most users whose passwords one request checks. Each costs the cluster a password hash."""
SALT = "empty-passwords"


@dataclass(slots=True)
class PasswordCheck:
    """The results of a check for empty passwords, which continues with the user after `last`.

    `unprotected` are the users with an empty password, and `certificate_only` those without one."""

    last: str = ""
    checked: int = 0
    unprotected: list[str] = field(default_factory=list)
    certificate_only: list[str] = field(default_factory=list)


class PasswordCheckForm(Form):
    """Continues a check for empty passwords. `earlier` is the signed state of the last request."""

    earlier = forms.CharField(required=False)

    def clean_earlier(self) -> PasswordCheck:
        text = self.cleaned_data["earlier"]
        try:
            return PasswordCheck(**signing.loads(text, salt=SALT)) if text else PasswordCheck()
        except signing.BadSignature:
            raise forms.ValidationError("The check can't be continued.") from None


@allow(Role.ADMIN, "POST", writes=True, changes_users=True)
@with_error_pages
def try_passwords(request: WriteRequest) -> HttpResponse:
    """Try to sign in as the next users with an empty password. The page repeats this request until
    all users are checked.

    This is a POST, because a successful attempt creates a token.
    """
    check: PasswordCheck = PasswordCheckForm.posted(request).cleaned_or_raise()["earlier"]
    context = users_context(request, "permissions")
    if not auth.is_enabled(request.reader):
        return render(request, "users/empty_passwords.html", context)
    unchecked = sorted(name for name in auth.user_names(request.reader) if name > check.last)
    names = unchecked[:PASSWORDS_TRIED_MAX]
    command = ctl(request).line("endpoint health", Unquoted("# with --user=NAME: for each of them"))
    with recorded(request, "try empty passwords", f"{len(names)} users", command=command) as row:
        results = {name: auth.try_empty_password(request.writer, name) for name in names}
        unprotected = [name for name in names if results[name] == "open"]
        row.detail = f"open: {', '.join(unprotected) or 'none'}"
    check.last = max(names, default=check.last)
    check.checked += len(names)
    check.unprotected += unprotected
    check.certificate_only += [name for name in names if results[name] == "none"]
    context |= {
        "check": check,
        "earlier": signing.dumps(asdict(check), salt=SALT, compress=True),
        "unchecked": len(unchecked) - len(names),
        "total": check.checked + len(unchecked) - len(names),
    }
    return render(request, "users/empty_passwords.html", context)
