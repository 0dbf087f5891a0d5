"""The transaction builder: the reviewed transaction is the one that is sent."""

from __future__ import annotations

import html
import re

import pytest
from django.urls import reverse

from console.domain.keys.txn_form import TxnForm
from console.models import AuditRow, Cluster
from tests.console.support.pages import errors, fact, plain, select, states
from tests.console.support.store import Store


def line(part: str, **fields: str) -> dict[str, list[str]]:
    base = (
        {"target": "mod", "key": "", "sign": "=", "given": ""}
        if part == "if"
        else {"op": "put", "key": "", "span": "key", "value": "", "lease": ""}
    )
    return {f"{part}_{name}": [value] for name, value in (base | fields).items()}


def merge_lines(*lines: dict[str, list[str]]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for fields_of_line in lines:
        for name, values in fields_of_line.items():
            found.setdefault(name, []).extend(values)
    return found


def send(browser, fields: dict[str, list[str]], step: str, **more: str):
    return browser.post(reverse("build_txn", args=["one"]), {**fields, "step": step, **more})


@pytest.mark.also_on_etcd
def test_transaction_is_built_reviewed_and_sent(as_editor, store: Store, prefix) -> None:
    key = prefix.decode()
    lease = store.grant_lease(3600)
    base = store.put(prefix + b"a", b"old", lease)
    fields = merge_lines(
        line("if", target="mod", key=key + "a", given=str(base)),
        line("if", target="value", key=key + "a", sign="!=", given="x"),
        line("if", target="lease", key=key + "a", given=f"{lease:x}"),
        line("then", op="put", key=key + "a", value="new\r\nlines", lease="keep"),
        line("then", op="put", key=key + r"\xff", value="", lease=f"{lease:x}"),
        line("then", op="get", key=key, span="prefix"),
        line("then"),  # a line without a key is ignored
        line("else", op="delete", key=key + "a"),
    )
    review = send(as_editor, fields, "review")
    text = plain(review.text)
    assert fact(review, "level") == "2"  # it may delete keys, in whichever branch
    assert f'mod("{key}a") = "{base}"' in text
    assert store.revision() == base  # a review sends nothing
    done = send(as_editor, fields, "start")
    assert states(done) == ["succeeded"]
    assert "2 keys" in plain(done.text)
    found = store.get(prefix + b"a")
    assert (found.value, found.lease, found.mod_revision) == (b"new\nlines", lease, base + 1)
    assert store.get(prefix + b"\xff").lease == lease
    row = AuditRow.objects.get()
    assert (row.action, row.outcome, row.detail) == ("txn", "done", "then")
    again = send(as_editor, fields, "start")
    assert states(again) == ["failed"]
    assert "1 key deleted" in plain(again.text)
    assert store.get(prefix + b"a") is None


def test_transaction_review_keeps_all_bytes_of_the_input(as_editor, prefix) -> None:
    value = "\nfirst </textarea><script>\r\n\tlast "
    fields = line("then", key=prefix.decode(), value=value)
    review = send(as_editor, fields, "review").text
    carried = re.search(r'name="then_value"[^>]*>\n(.*?)</textarea>', review, re.S)[1]
    assert html.unescape(carried) == value
    assert "<script>" not in review.replace("<script src", "")


@pytest.mark.parametrize(
    ("fields", "invalid"),
    [
        (line("if", key="a", given="x") | line("then", key="a"), "if_key"),
        (line("if", key="a", given="9" * 30) | line("then", key="a"), "if_key"),
        (line("if", key="a", target="lease", given="x") | line("then", key="a"), "if_key"),
        (line("if", key="a", target="size") | line("then", key="a"), "if_key"),
        (line("then", key="a\\"), "then_key"),
        (line("then", key="a", span="prefix"), "then_key"),
        (line("then", key="a", lease="zz"), "then_key"),
        (line("then", key="a", op="move"), "then_key"),
    ],
)
def test_invalid_transaction_row_shows_its_error(as_editor, fields, invalid: str) -> None:
    response = send(as_editor, fields, "start")
    assert response.status_code == 422
    [row] = select(response, ".line:has(.error)")
    assert select(row, f"[name={invalid}][aria-invalid]")
    assert AuditRow.objects.count() == 0


def test_transaction_without_operations_is_rejected(as_editor) -> None:
    response = send(as_editor, {}, "start")
    assert (response.status_code, errors(response)) == (422, {"txn"})
    assert AuditRow.objects.count() == 0


def test_number_of_transaction_rows_is_limited() -> None:
    fields = merge_lines(*[line("then", key=f"k{n}") for n in range(200)])
    assert len(TxnForm.from_lists(lambda name: fields.get(name, [])).then) == 128


def test_transaction_form_keeps_its_input_after_a_server_error(as_editor, store, prefix) -> None:
    fields = merge_lines(*[line("then", key=prefix.decode(), value=v) for v in "ab"])
    response = send(as_editor, fields, "start")
    assert response.status_code == 502
    assert "duplicate key given in txn request" in response.text
    assert f'value="{prefix.decode()}"' in response.text  # nothing typed is lost
    assert AuditRow.objects.get().outcome == "refused"


def test_range_deletion_in_a_transaction_requires_confirmation_in_production(
    as_editor, store: Store, prefix, cluster: Cluster
) -> None:
    cluster.environment = Cluster.Environment.PRODUCTION
    cluster.save()
    store.put(prefix + b"a", b"v")
    fields = line("then", op="delete", key=prefix.decode(), span="prefix")
    review = plain(send(as_editor, fields, "review").text)
    assert "delete a range of keys" in review
    assert f"[{prefix.decode()}, {prefix.decode()[:-1]}0)" in review
    assert send(as_editor, fields, "start", confirm="no").status_code == 422
    assert store.get(prefix + b"a") is not None
    assert "1 key deleted" in plain(send(as_editor, fields, "start", confirm="one").text)


def test_transaction_rows_can_be_added_without_scripts(as_editor) -> None:
    fields = merge_lines(line("then", key="a", value="v"), line("then", key="b"))
    text = send(as_editor, fields, "add").text
    assert text.count('name="then_key"') == 3
    assert text.count('name="if_key"') == 1
    assert as_editor.get(reverse("build_txn", args=["one"])).text.count('name="then_key"') == 1
