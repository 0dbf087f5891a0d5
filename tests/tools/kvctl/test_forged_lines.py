"""A name with a line break can't add a line to one of kvctl's reports, also in a pipe."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable

import pytest

pytestmark = pytest.mark.integration

Done = Callable[..., str]
NAME = "t/a\nforged\rforged\u2028forged\x85forged\x1b[2K\u202e"
ESCAPED = r"t/a\nforged\rforged\u2028forged\u0085forged\x1b[2K\u202e"


def assert_escaped(report: str) -> None:
    assert ESCAPED.removeprefix("t/") in report
    assert all(line.isprintable() for line in report.replace("\t", " ").split("\n"))
    assert not any(line.startswith("forged") for line in report.splitlines())


@pytest.mark.parametrize(
    "command",
    ["log", "blame --prefix t/", "history --prefix t/", "diff --from-rev=1 t/", "tree t/"],
)
def test_report_escapes_a_key(done: Done, command: str) -> None:
    done("put", NAME, "value")
    assert_escaped(done(*command.split()))


def test_previews_escape_a_key(done: Done) -> None:
    done("put", NAME, "value")
    export = done("export", "t/").encode()
    done("del", NAME)
    assert_escaped(done("import", "--format=ndjson", "--dry-run", "--diff", stdin=export))
    assert_escaped(done("undelete", NAME))


@pytest.mark.parametrize("command", ["history field", "diff field", "diff --raw field"])
def test_report_escapes_the_name_of_a_field(done: Done, command: str) -> None:
    for number in (1, 2):
        value = json.dumps({"a\u2028b\x85\u202e": number}, ensure_ascii=False)
        revision = json.loads(done("put", "field", value, "-w", "json"))["header"]["revision"]
    options = [f"--from-rev={revision - 1}"] if command.startswith("diff") else []
    report = done(*command.split(), *options)
    assert r"a\u2028b\u0085\u202e" in report
    assert "\u2028" not in report


@pytest.mark.parametrize("output_format", ["simple", "table"])
def test_table_escapes_a_user(done: Done, output_format: str) -> None:
    done("user", "add", NAME, "--no-password")
    report = done("user", "last-used", "-w", output_format)
    done("user", "delete", NAME)
    assert_escaped(report)


def test_get_export_and_json_keep_the_bytes_of_a_key(done: Done) -> None:
    done("put", NAME, "value")
    assert done("get", "--prefix", "t/") == f"{NAME}\nvalue\n"
    [change] = json.loads(done("log", "--limit=1", "-w", "json"))
    assert base64.b64decode(change["key"]) == NAME.encode()
    export = done("export", "t/").encode()
    done("del", NAME)
    done("import", "--format=ndjson", "--yes", stdin=export)
    assert done("get", NAME, "--print-value-only") == "value\n"
