"""The form for the settings of a cluster connection."""

from __future__ import annotations

import ssl
from copy import copy
from typing import Any, ClassVar

from django import forms
from django.utils.text import slugify

from console.cluster_api import check_endpoint
from console.domain.byte_text import show
from console.domain.names import as_typed
from console.encryption import SecretLost, decrypt, encrypt
from console.models import LOCAL, Cluster
from console.web.forms import CodeInput, Form, PasswordField, SecretTextarea, SettingsForm
from kvserver.admin.endpoint_guard import NOWHERE
from kvserver.client import ClientConfig
from kvserver.client.tls import is_valid_ca, tls_context

COLOURS = ("teal", "blue", "violet", "pink", "red", "orange", "green", "grey")
ENVIRONMENT_COLOURS = {"development": "teal", "staging": "orange", "production": "red"}
PEM_INPUT = {"rows": 3, "spellcheck": "false"}
TLS_FIELDS = ("tls_ca", "tls_certificate", "tls_server_name")
RESERVED_SLUGS = {"new", "live", LOCAL}


class ClusterForm(SettingsForm, forms.ModelForm):  # type: ignore[type-arg]  # not generic at run time
    """The settings of a cluster connection.

    Stored secrets are never rendered, and an empty secret field keeps the stored value. A password
    belongs to its user and a key to its certificate, so clearing those removes the secret too.
    """

    colour = forms.ChoiceField(
        label="Banner color",
        choices=[("", "automatic"), *((name, name) for name in COLOURS)],
        required=False,
    )
    """Empty for the colour of the environment."""
    etcd_password = PasswordField(required=False, label="Password")
    tls_key = forms.CharField(
        required=False,
        label="Client key (PEM)",
        widget=SecretTextarea(PEM_INPUT),
        help_text="Stored encrypted and never shown again.",
    )
    is_replaced = forms.BooleanField(required=False, label="The cluster was restored or replaced")
    """Confirms that another cluster now runs at the endpoints. Clears the stored cluster ID."""
    test = forms.BooleanField(required=False, widget=forms.HiddenInput)
    """Tests the connection with the entered settings, instead of saving them."""

    class Meta:
        model = Cluster
        fields: ClassVar = [
            "name",
            "environment",
            "colour",
            "endpoints",
            "is_read_only",
            "etcd_user",
            "asks_sign_in",
            "tls_ca",
            "tls_certificate",
            "tls_server_name",
        ]
        widgets: ClassVar = {
            "endpoints": forms.Textarea(attrs={"rows": 3, "spellcheck": "false"}),
            "tls_ca": forms.Textarea(PEM_INPUT),
            "tls_certificate": forms.Textarea(PEM_INPUT),
            "name": forms.TextInput(attrs={"autocomplete": "off"}),
            "etcd_user": forms.TextInput(attrs={"autocomplete": "off"}),
        }
        labels: ClassVar = {
            "is_read_only": "Read-only",
            "etcd_user": "User",
            "asks_sign_in": "Ask each person for their own etcd user",
            "tls_ca": "CA certificates (PEM)",
            "tls_certificate": "Client certificate (PEM)",
            "tls_server_name": "Server name",
        }
        error_messages: ClassVar = {"name": {"unique": "Another connection has this name."}}
        help_texts: ClassVar = {
            "is_read_only": "Blocks all writes through this connection.",
            "endpoints": (
                "One http:// or https:// address per line. The first to respond "
                "is used; all are checked for status."
            ),
            "tls_ca": "Leave empty to use the system's CA certificates.",
            "tls_server_name": (
                "The name in the members' certificates, if it differs from the host name."
            ),
        }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Validation overwrites `instance` with the entered values, so keep a copy.
        self._stored = copy(self.instance)
        grants = self._stored.active_grants() if self._stored.pk else ()
        self.sharing_accounts = [
            each.account.username for each in grants if not each.needs_own_user
        ]
        self.team_accounts = [each.account.username for each in grants if each.needs_own_user]
        if self._stored.colour == ENVIRONMENT_COLOURS[self._stored.environment]:
            self.initial["colour"] = ""

    def stored_settings(self) -> dict[str, Any]:
        names = [*self.Meta.fields, "etcd_password_encrypted", "tls_key_encrypted"]
        # The form names the accounts that saving affects, so it is outdated if they have changed.
        accounts = {"accounts": (self.sharing_accounts, self.team_accounts)}
        return {name: getattr(self._stored, name) for name in names} | accounts

    def is_outdated(self) -> bool:
        """Testing the connection saves nothing, so it also works in an outdated form."""
        return not self["test"].data and super().is_outdated()

    def describe_change(self, name: str, old: str, new: str) -> str:
        if name in ("tls_ca", "tls_certificate"):
            return "replaced" if old and new else "added" if new else "removed"
        if name == "is_replaced":
            return "yes"
        return super().describe_change(name, old, new)

    def clean_endpoints(self) -> str:
        """Return one URL per line. Raises `ValidationError` if an endpoint is invalid, or if
        http:// and https:// are mixed."""
        endpoints = []
        has_tls = any(self[name].data for name in TLS_FIELDS)
        for text in self.cleaned_data["endpoints"].replace(",", " ").split():
            try:
                endpoints.append(check_endpoint(text, prefers_tls=has_tls))
            except ValueError as error:
                raise forms.ValidationError(str(error)) from None
        if len({text.startswith("https://") for text in endpoints}) > 1:
            raise forms.ValidationError(
                "Use the same scheme for all endpoints: http:// or https://."
            )
        return "\n".join(dict.fromkeys(endpoints))

    def clean_name(self) -> str:
        """Raise `ValidationError` if the name has invisible or misleading characters. Users must be
        able to type the name, to confirm dangerous actions."""
        name = as_typed(self.cleaned_data["name"])
        # `show` escapes invisible characters. It also doubles backslashes, which are allowed.
        if show(name.encode()) != name.replace("\\", "\\\\"):
            raise forms.ValidationError("Remove the invisible characters from this name.")
        return name

    def clean_tls_server_name(self) -> str:
        """Raise `ValidationError` if the name can't be encoded as a host name."""
        name: str = self.cleaned_data["tls_server_name"]
        try:
            name.encode("idna")
        except UnicodeError:
            raise forms.ValidationError("Enter a host name, such as etcd.example.com.") from None
        return name

    def clean(self) -> dict[str, Any]:
        data = super().clean() or {}
        if self._password_target_changed(data):
            self.add_error(
                "etcd_password",
                "Enter the password again, or clear the user. A stored password"
                " can't be reused after the endpoints or TLS settings change. If the console"
                " generated it, first set a new one under Access, or enter another user.",
            )
        elif self._lacks_password(data):
            self.add_error("etcd_password", "Enter this user's password, or clear the user.")
        if data.get("etcd_password") and data.get("etcd_user") == "":
            self.add_error("etcd_user", "Enter this password's user, or leave the password empty.")
        self._check_client_key(data)
        if data.get("endpoints", "").startswith("http://") and any(map(data.get, TLS_FIELDS)):
            self.add_error(
                "endpoints",
                "With http://, the TLS settings are ignored and nothing is encrypted."
                " Change the endpoints to https://, or clear the settings under TLS.",
            )
        return data

    def clean_tls_ca(self) -> str:
        return self._clean_pem("tls_ca")

    def clean_tls_certificate(self) -> str:
        return self._clean_pem("tls_certificate")

    def _clean_pem(self, name: str) -> str:
        """Raise `ValidationError` unless the field is empty, unchanged or has certificates."""
        text: str = self.cleaned_data[name]
        if "PRIVATE KEY-----" in text:
            raise forms.ValidationError(
                "Remove the private key: this field isn't stored encrypted."
            )
        if text and self._is_changed(name, text) and not is_valid_ca(text.encode()):
            raise forms.ValidationError(
                "This isn't a valid PEM certificate. Paste the whole content of the file,"
                " including the BEGIN CERTIFICATE and END CERTIFICATE lines."
            )
        return text

    def _is_changed(self, name: str, text: str) -> bool:
        """Ignore white space, because browsers change line endings."""
        return bool(text.split() != getattr(self._stored, name).split())

    def _check_client_key(self, data: dict[str, Any]) -> None:
        """Add an error unless a new client certificate or key forms a usable pair."""
        certificate = data.get("tls_certificate")
        key = data.get("tls_key")
        if key and certificate == "":
            self.add_error("tls_certificate", "Enter this key's certificate, or clear the key.")
        elif certificate and (key or self._is_changed("tls_certificate", certificate)):
            try:
                key = key or decrypt(self._stored.tls_key_encrypted)
                tls_context(ClientConfig((NOWHERE,), None, certificate.encode(), key.encode()))
            except (ssl.SSLError, ValueError, SecretLost):
                self.add_error(
                    "tls_key",
                    "Paste the whole content of this certificate's key file, as unencrypted PEM.",
                )

    def _keeps_password(self, data: dict[str, Any]) -> bool:
        """Whether the stored password stays in use, because its user does."""
        is_same_user = data.get("etcd_user") == self._stored.etcd_user != ""
        is_stored = bool(self._stored.etcd_password_encrypted)
        return is_stored and is_same_user and not data.get("etcd_password")

    def _password_target_changed(self, data: dict[str, Any]) -> bool:
        """Whether the stored password could reach a different server, because an endpoint was added
        or the TLS settings have changed."""
        if not self._keeps_password(data):
            return False
        new_endpoints = set(data.get("endpoints", "").split()) - set(self._stored.endpoint_list)
        if new_endpoints:
            return True
        return any(
            self._is_changed(name, data[name])
            for name in ("tls_ca", "tls_server_name")
            if name in data
        )

    def _lacks_password(self, data: dict[str, Any]) -> bool:
        """Whether another user was entered without a password."""
        is_new_user = data.get("etcd_user") not in (None, "", self._stored.etcd_user)
        return is_new_user and not data.get("etcd_password")

    def save(self, commit: bool = True) -> Cluster:
        cluster = self.unsaved_cluster()
        if not cluster.slug:
            cluster.slug = free_slug(cluster.name)
        cluster.save()
        return cluster

    def unsaved_cluster(self) -> Cluster:
        """Return the connection with the entered settings, without saving it."""
        cluster = super().save(commit=False)
        cluster.colour = self.cleaned_data["colour"] or ENVIRONMENT_COLOURS[cluster.environment]
        are_all_endpoints_new = set(cluster.endpoint_list).isdisjoint(self._stored.endpoint_list)
        if are_all_endpoints_new or self.cleaned_data["is_replaced"]:
            cluster.etcd_cluster_id = ""
        if not cluster.etcd_user:
            cluster.etcd_password_encrypted = ""
        if not cluster.tls_certificate:
            cluster.tls_key_encrypted = ""
        if self.cleaned_data["etcd_password"]:
            cluster.etcd_password_encrypted = encrypt(self.cleaned_data["etcd_password"])
        if self.cleaned_data["tls_key"]:
            cluster.tls_key_encrypted = encrypt(self.cleaned_data["tls_key"])
        return cluster


class EtcdSignInForm(Form):
    user = forms.CharField(label="etcd user", max_length=200, strip=False, widget=CodeInput)
    password = PasswordField(required=False)


def free_slug(name: str) -> str:
    """Return an unused slug for `name`, with a number appended if needed."""
    stem = slugify(name)[:40] or "cluster"
    slug = stem
    number = 2
    while slug in RESERVED_SLUGS or Cluster.objects.filter(slug=slug).exists():
        slug = f"{stem}-{number}"
        number += 1
    return slug
