"""The shared form fields, and the values that a confirmation repeats."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from django import forms
from django.template import Context, Template

from console.web import forms as shared
from tests.console.support.pages import errors, hidden, select


class Example(shared.Form):
    key = shared.KeyField()
    at = shared.RevisionField(required=False)
    ttl = shared.DurationField(required=False)
    lease = shared.LeaseField(required=False)
    force = forms.BooleanField(required=False)


def bound(rf, **query: str) -> Example:
    request = rf.get("/", query)
    request.reader = None
    return Example.previewed(request)


def rendered(source: str, form: Example) -> str:
    return Template(source).render(Context({"form": form, "csrf_token": "token"}))


def test_fields_clean_to_bytes_and_numbers(rf) -> None:
    form = bound(rf, key=r" a\xff", at=" 7", ttl="1h30m", lease="-1f")
    assert form.is_valid()
    assert list(form.cleaned_data.values()) == [b" a\xff", 7, 5400, -31, False]


@pytest.mark.parametrize(
    ("name", "text"),
    [("key", ""), ("key", "\\"), ("at", "9" * 5000), ("at", "soon"), ("ttl", "0"), ("lease", "x")],
    ids=lambda text: text[:5],
)
def test_invalid_text_is_shown_again_with_an_error(rf, name: str, text: str) -> None:
    form = bound(rf, **{"key": "k", name: text})
    page = rendered("{% for each in form %}{% field each %}{% endfor %}", form)
    assert (form.status, errors(page)) == (422, {name})
    assert select(page, f"#{name}[aria-invalid]")[0].get("value", "") == text


@pytest.mark.parametrize(
    ("text", "message"),
    [("0", "at least 1 second"), ("99999999999d", "at most 9,000,000,000"), ("soon", "such as")],
)
def test_duration_error_names_the_limit_or_the_format(rf, text: str, message: str) -> None:
    assert message in bound(rf, key="k", ttl=text).errors["ttl"][0]


def test_url_without_a_required_field_only_fills_in_the_form(rf) -> None:
    form = bound(rf, ttl="1h")
    assert (form.is_valid(), form.status, form["ttl"].value()) == (False, 200, "1h")


def test_confirmation_repeats_a_time_as_the_previewed_revision(rf, monkeypatch) -> None:
    found = SimpleNamespace(revision=42, description="")
    monkeypatch.setattr(shared, "look_up", lambda reader, text: found)
    form = bound(rf, key='"k', at="10 min ago")
    assert form.is_valid()
    fields = hidden(rendered("{% confirmed form %}", form))
    assert fields == {"csrfmiddlewaretoken": "token", "key": '"k', "at": "42"}


@pytest.mark.integration
def test_posted_values_are_only_read_by_forms() -> None:
    """`request.POST` may only appear as the data of a form that is being bound."""
    base = Path(shared.__file__)
    binding = re.compile(r"Form\(\s*request,\s*request\.POST\b(?![.\[])")
    readers = [
        path.name
        for path in base.parents[1].rglob("*.py")
        if path != base and re.search(r"\.(POST|FILES)\b", binding.sub("", path.read_text()))
    ]
    assert readers == []
