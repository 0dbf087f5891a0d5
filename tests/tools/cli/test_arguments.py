"""Arguments and text like those of etcd's tools, without a server."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.admin.values.value_check import format_of
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.printing import aligned, quoted, unquoted
from kvserver.tools.kvctl.edit import syntax_error
from kvserver.tools.kvctl.keys import parse_comparison, split_words
from kvserver.tools.kvctl.main import kvctl, run_kvctl
from kvserver.tools.kvutl.main import kvutl
from kvserver.tools.kvutl.main import run as run_kvutl
from tests.tools.cli.calling import Program, call


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"plain", '"plain"'),
        (b'"\\', r'"\"\\"'),
        (b"\a\b\f\n\r\t\v", r'"\a\b\f\n\r\t\v"'),
        (b"\0\x1f\x7f", r'"\x00\x1f\x7f"'),
        (b"\xff\xfe", r'"\xff\xfe"'),
        ("é日".encode(), '"é日"'),
        ("\u2028\U000e0001".encode(), r'"\u2028\U000e0001"'),
    ],
)
def test_text_is_quoted_like_in_go(data: bytes, text: str) -> None:
    assert quoted(data) == text
    assert unquoted(text) == data


def test_escapes_of_bytes_and_of_characters_can_be_mixed() -> None:
    assert unquoted(r'"é\xe9\u00e9\351\\u00e9"') == b"\xc3\xa9\xe9\xc3\xa9\xe9\\u00e9"


@pytest.mark.parametrize("text", [r'"\q"', r'"\'"', r'"\x4"', r'"\400"', r'"\0"', r'"a\"'])
def test_escape_that_go_rejects_is_an_error(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid escape"):
        unquoted(text)


@pytest.mark.integration
@given(st.binary())
def test_unquoting_quoted_bytes_returns_the_original(data: bytes) -> None:
    assert unquoted(quoted(data)) == data


def test_split_words_supports_quoted_words() -> None:
    line = """put 'a b' "c\\td" "'" e\\f 'g\\h'"""
    assert split_words(line) == ["put", "a b", "c\td", "'", "e\\f", "g\\h"]


def test_txn_comparisons_are_parsed() -> None:
    compare = parse_comparison('mod("key1") > "7"')
    assert (compare.key, compare.mod_revision) == (b"key1", 7)
    assert (compare.target, compare.result) == (rpc_pb2.Compare.MOD, rpc_pb2.Compare.GREATER)
    assert parse_comparison('val("a\\x00b") != ""').key == b"a\0b"
    assert parse_comparison('lease("k") = "ff"').lease == 255


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        (["bogus"], 1, 'unknown command "bogus" for "kvctl"'),
        (["member", "bogus"], 1, 'unknown command "bogus" for "kvctl member"'),
        (["get", "--bogus"], 1, "unknown flag: --bogus"),
        (["get", "-q"], 1, "unknown shorthand flag: 'q' in -q"),
        (["get", "a", "--limit"], 1, "flag needs an argument: --limit"),
        (
            ["get", "a", "--limit", "x"],
            1,
            'invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": '
            "invalid syntax",
        ),
        (
            ["get", "a", "--prefix=x"],
            1,
            'invalid argument "x" for "--prefix" flag: strconv.ParseBool: parsing "x": '
            "invalid syntax",
        ),
        (["get", "a", "--dial-timeout=x"], 1, 'invalid argument "x" for "--dial-timeout" flag'),
        (["get", "a", "-w", "bogus"], 4, "unsupported output format"),
        (
            ["get", "a", "--endpoints", "ftp://x"],
            128,
            "'ftp://x': unknown scheme; use http:// or https://",
        ),
        (["get", "a", "--cacert", "/no/file"], 128, "open /no/file: no such file or directory"),
        (["completion", "tcsh"], 1, 'invalid argument "tcsh" for "kvctl completion"'),
    ],
)
def test_invalid_arguments_produce_an_error_message_and_an_exit_code(
    arguments: list[str], code: int, error: str
) -> None:
    result = call(*arguments)
    assert result.code == code
    assert result.err.startswith(f"Error: {error}")
    assert result.out == ""


def test_unknown_command_error_suggests_a_similar_command() -> None:
    assert "Did you mean this?\n\tcompaction" in call("compacton").err


@pytest.mark.integration
def test_every_command_has_help() -> None:
    for name, command in kvctl.commands.items():
        assert command.name == name
        assert call(name, "--help").out.startswith(f"Usage: kvctl {name}")
        assert call("help", name).out == call(name, "--help").out


def group_paths(group: click.Group, *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the arguments that select `group` and each group below it."""
    yield path
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from group_paths(command, *path, name)


@pytest.mark.parametrize(
    ("root", "program"), [(kvctl, run_kvctl), (kvutl, run_kvutl)], ids=["kvctl", "kvutl"]
)
def test_help_of_every_group_has_whole_summaries(root: click.Group, program: Program) -> None:
    for path in group_paths(root):
        output = call(*path, "--help", program=program).out
        usage, _, description = output.partition("\n\n")
        assert usage.startswith(f"Usage: {root.name}"), path
        assert "..." not in description, path


def test_table_for_a_terminal_has_aligned_columns() -> None:
    assert aligned(("NAME", "B"), [("a", "1"), ("long name", "2")]) == [
        "NAME       B",
        "a          1",
        "long name  2",
    ]


@pytest.mark.parametrize(
    ("name", "value", "kind"),
    [
        ("/a.json", b"", "json"),
        ("/a.YML", b"x", "yaml"),
        ("/a", b'{"a": 1}', "json"),
        ("/a", b"{not json", ""),
        ("/a", b"Subject: a\nNote: b\n", ""),
        ("/a", b"Subject: [urgent]\nNote: b\n", ""),
        ("/a", b"- milk\n- eggs\n", ""),
        ("/a", b"- name: a\n  port: 1\n- name: b\n", "yaml"),
        ("/a", b"server:\n\n# a comment\n  port: 1\n", "yaml"),
        ("/a", b"\xef\xbb\xbf/api:\n  port: 1\n", "yaml"),
        ("/a.txt", b"Steps:\n\n- stop the app\n", ""),
        ("/a", b"just text", ""),
    ],
)
def test_edit_command_detects_the_format_of_a_value(name: str, value: bytes, kind: str) -> None:
    assert format_of(name.encode(), value) == kind


def test_edit_command_reports_syntax_errors_of_a_value() -> None:
    assert syntax_error(b'{"uri": "/b",}', "") and not syntax_error(b"{{ template }}", "")
    assert "line 1, column 2" in syntax_error(b"{", "json")
    assert "line 1" in syntax_error(b"a: ]", "yaml")
    assert "NaN" in syntax_error(b"[NaN]", "json")
    assert syntax_error(b"{", "") == ""
