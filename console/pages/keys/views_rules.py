"""The list of prefix rules, and the form for one. The rule is saved like any edit of a key."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Any

import yaml
from django import forms
from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api.rules import problem_of_rule, stored_rules
from console.domain.byte_text import show
from console.domain.keys.draft import Draft
from console.domain.records import INT64_MAX
from console.domain.roles import Role
from console.domain.values.masking import is_masked
from console.pages.keys.context import key_context, keys_context
from console.pages.keys.views_write import review
from console.web.access import ConsoleRequest, allow
from console.web.errors import plain
from console.web.key_urls import bytes_of, key_url
from kvserver.rules import RULES_MAX, RULES_PREFIX
from kvserver.rules.rule import KINDS, NUMBER_MAX, parse_rule
from kvserver.rules.values import depth_of

SCHEMA_DEPTH_MAX = 100


def _limit(label: str) -> forms.IntegerField:
    widget = forms.NumberInput({"placeholder": "No limit"})
    return forms.IntegerField(
        label=label, required=False, min_value=0, max_value=NUMBER_MAX, widget=widget
    )


class SchemaField(forms.JSONField):
    """A JSON field that keeps the entered text and survives deep nesting."""

    def to_python(self, value: Any) -> Any:
        try:
            content = super().to_python(value)
        except (RecursionError, ValueError):
            raise forms.ValidationError("Enter valid JSON.") from None
        if depth_of(content) > SCHEMA_DEPTH_MAX:
            raise forms.ValidationError("This schema is nested too deeply.")
        return content

    def bound_data(self, data: Any, initial: Any) -> Any:
        return data

    def prepare_value(self, value: Any) -> Any:
        return json.dumps(value, indent=2, ensure_ascii=False) if isinstance(value, dict) else value


class RuleForm(forms.Form):
    """The fields of `kvserver.rules.rule.Rule`. `base` is the mod_revision of the rule's key."""

    base = forms.IntegerField(min_value=0, max_value=INT64_MAX, widget=forms.HiddenInput)
    name = forms.CharField(label="Name", max_length=200)
    prefix = forms.CharField(label="Prefix", required=False, strip=False)  # type: ignore[assignment]
    user = forms.CharField(
        label="etcd user", required=False, strip=False, help_text="Leave empty for all users."
    )
    format = forms.ChoiceField(
        label="Value format",
        required=False,
        choices=[("", "Any"), ("json", "JSON"), ("yaml", "YAML")],
    )
    schema = SchemaField(
        label="JSON Schema",
        required=False,
        widget=forms.Textarea({"rows": 5, "class": "mono", "spellcheck": "false"}),
        help_text="Optional. Values must match it.",
    )
    max_value_bytes = _limit("Maximum value size in bytes")
    max_keys = _limit("Maximum number of keys")
    max_deletes = _limit("Deleted keys per request")
    max_writes_per_second = _limit("Writes per second, per member")
    max_reads_per_second = _limit("Reads per second, per member")
    owner = forms.CharField(
        label="Owner", required=False, help_text="Shown to clients whose requests are rejected."
    )
    note = forms.CharField(label="Note", required=False)

    def clean_name(self) -> bytes:
        try:
            return RULES_PREFIX + bytes_of(self.cleaned_data["name"])
        except ValueError as error:
            raise forms.ValidationError(f"{str(error).capitalize()}.") from None

    def clean(self) -> None:
        if not self.errors and (problem := problem_of_rule(self.text().encode())):
            raise forms.ValidationError(problem)

    def text(self) -> str:
        """The value of the rule's key."""
        given = {name: self.cleaned_data[name] for name in KINDS}
        content = {name: value for name, value in given.items() if value not in (None, "")}
        return yaml.safe_dump(content, sort_keys=False, allow_unicode=True)


@allow(Role.VIEWER)
def rules(request: ConsoleRequest) -> HttpResponse:
    context = {"rules": stored_rules(request.reader), "rules_max": RULES_MAX}
    return render(request, "keys/rules.html", keys_context("Rules") | context)


@allow(Role.EDITOR, "GET", "POST")
def edit_rule(request: ConsoleRequest) -> HttpResponse:
    """Show the form for the rule `name` or for a new one, then the review of the change."""
    if request.method == "POST":
        return _submit(request)
    initial: dict[str, Any] = {"base": 0, "prefix": request.GET.get("prefix", "")}
    name = request.GET.get("name", "")
    found = request.reader.key(RULES_PREFIX + bytes_of(name))[0] if name else None
    if found:
        back = key_url(request.cluster, found.key)
        if is_masked(found.key, found.value or b""):
            text = "It contains something that looks like a secret. Edit its key instead."
            return plain(request, "This rule can't be opened in the form", text, 409, back=back)
        try:
            initial = asdict(parse_rule(name, found.value or b"")) | {"base": found.mod_revision}
        except ValueError as error:
            text = f"Edit its key to fix it: {error}."
            return plain(request, "This rule is not valid", text, 409, back=back)
    return _form(request, RuleForm(initial=initial))


def _submit(request: ConsoleRequest) -> HttpResponse:
    form = RuleForm(request.POST)
    if not form.is_valid():
        return _form(request, form)
    key, base = form.cleaned_data["name"], form.cleaned_data["base"]
    if not base and request.reader.key(key)[0]:
        form.add_error("name", "A rule with this name already exists.")
        return _form(request, form)
    draft = Draft(show(key), form.text(), base)
    return review(request, draft, key_context(key) | {"is_edit": True})


def _form(request: ConsoleRequest, form: RuleForm) -> HttpResponse:
    is_edit = str(form["base"].value()) != "0"
    form.fields["name"].widget.attrs["readonly"] = is_edit
    context = keys_context("Edit rule" if is_edit else "New rule") | {"form": form}
    return render(request, "keys/rule_form.html", context, status=422 if form.errors else 200)
