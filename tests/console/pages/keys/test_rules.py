"""The form for prefix rules, and writes that a rule rejects."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.urls import reverse

from console.domain.byte_text import show
from console.domain.records import Key
from console.jobs import runner
from console.models import AuditRow
from kvserver.client.key_files import encode_entry
from kvserver.rules import RULES_PREFIX
from tests.console.support.keys import apply, post_to, upload
from tests.console.support.pages import errors, hidden, select, states, text_of
from tests.console.support.store import Store

FORM = reverse("edit_rule", args=["one"])


@pytest.fixture
def name(store: Store, prefix: bytes) -> Iterator[str]:
    """The name of a rule that is deleted after the test."""
    rule = prefix.split(b"/")[2]
    yield rule.decode()
    store.delete(RULES_PREFIX + rule)


def save(browser, review):
    [form] = select(review, "form[data-sends]")
    value = select(form, "textarea")[0].get_text().removeprefix("\n")
    return browser.post(form["action"], {**hidden(str(review.text)), "value": value, "step": "put"})


@pytest.mark.also_on_etcd
def test_rule_is_created_listed_and_edited(as_editor, name: str, prefix: bytes) -> None:
    fields = {"base": 0, "name": name, "prefix": show(prefix), "max_deletes": 0}
    assert save(as_editor, as_editor.post(FORM, fields)).status_code == 302
    assert show(prefix) in as_editor.get(reverse("rules", args=["one"])).text
    assert errors(as_editor.post(FORM, fields)) == {"name"}
    form = as_editor.get(FORM, {"name": name})
    assert select(form, "[name=max_deletes]")[0]["value"] == "0"
    review = as_editor.post(FORM, fields | {"base": hidden(form.text)["base"], "format": "json"})
    assert text_of(review, ".diff .add").endswith("format: json")
    assert save(as_editor, review).status_code == 302
    assert save(as_editor, review).status_code == 409


@pytest.mark.parametrize(
    ("fields", "wrong"),
    [
        ({"prefix": ""}, "rule"),
        ({"schema": '{"type": "nothing"}'}, "rule"),
        ({"schema": "{"}, "schema"),
        ({"schema": "[" * 5000}, "schema"),
        ({"max_keys": "-1"}, "max_keys"),
        ({"name": "\\"}, "name"),
    ],
)
def test_invalid_rule_is_rejected(as_editor, fields: dict, wrong: str) -> None:
    response = as_editor.post(FORM, {"base": 0, "name": "r", "prefix": "/p/", **fields})
    assert (response.status_code, errors(response)) == (422, {wrong})


@pytest.mark.parametrize("limit", [{"schema": '{"required": ["port"]}'}, {"max_value_bytes": 11}])
def test_value_that_breaks_a_rule_gets_a_warning_and_then_the_reason(
    as_editor, store: Store, name: str, prefix: bytes, limit: dict
) -> None:
    base = store.put(prefix + b"db", b"{}")
    save(
        as_editor, as_editor.post(FORM, {"base": 0, "name": name, "prefix": show(prefix), **limit})
    )
    url = f"{reverse('edit_key', args=['one'])}?key={show(prefix)}db"
    assert "breaks-rule" not in states(as_editor.post(url, {"base": base, "value": '{"port":1}'}))
    review = as_editor.post(url, {"base": base, "value": '{"host": "db-1"}'})
    assert f"Rule {name}: " in text_of(review, "[data-state=breaks-rule]")
    rejected = save(as_editor, review)
    assert rejected.status_code == 422
    assert name in text_of(rejected, "#failure[data-outcome=unchanged]")


def test_reason_of_a_rule_reveals_no_secret_and_stores_no_value(
    as_editor, store: Store, name: str, prefix: bytes, settings, tmp_path, monkeypatch
) -> None:
    settings.CONSOLE_DIR = tmp_path
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    base = store.put(prefix + b"db", b'{"password": "hunter2"}')
    schema = '{"additionalProperties": {"type": "integer"}}'
    fields = {"base": 0, "name": name, "prefix": show(prefix), "schema": schema}
    save(as_editor, as_editor.post(FORM, fields))
    copy = {"base": base, "new": f"{show(prefix)}copy"}
    rejected = post_to(as_editor, prefix + b"db", "duplicate_key", copy)
    assert name in text_of(rejected, "#failure")
    assert "hunter2" not in rejected.text

    entry = encode_entry(Key(prefix + b"x", b'{"password": "hunter2"}', 1, 1, 1, 0), "ndjson")
    job = apply(as_editor, upload(as_editor, entry))
    assert states(job) == ["stopped", "ended-early", "batch-failed"]
    assert "hunter2" not in job.text

    new = {"key": f"{show(prefix)}y", "value": '{"host": "db-1"}'}
    assert "db-1" in text_of(as_editor.post(reverse("new_key", args=["one"]), new), "#failure")
    details = AuditRow.objects.filter(outcome="refused").values_list("detail", flat=True)
    assert [name in detail and '"' not in detail for detail in details] == [True] * 3
