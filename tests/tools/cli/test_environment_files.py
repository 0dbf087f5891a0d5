"""Settings files are read as systemd reads an `EnvironmentFile`."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.tools.cli.environment_files import (
    InvalidSettings,
    parse_variables,
    read_settings,
    with_variables,
)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("A=one,\\\ntwo\n", "one,two"),
        ('A="one,\\\ntwo"\n', "one,two"),
        ('A="one\nB=two"\n', "one\nB=two"),
        ("  A = one  two \r\n", "one  two"),
        ("A=it's # no comment", "it's # no comment"),
        ("A='one' \"two\" three", "onetwothree"),
        ('A="\\$ \\" \\n"', '$ " \\n'),
        ("A=C:\\\\x\\ ", "C:\\x "),
        ("A=1\n#A=2\n; A=3\nexport A=4\nA\n", "1"),
    ],
)
def test_value_is_the_one_that_systemd_reads(text: str, value: str) -> None:
    assert parse_variables(text) == {"A": value}


def test_change_keeps_a_latin_1_comment_and_replaces_all_lines_of_a_value(tmp_path: Path) -> None:
    path = tmp_path / "server.env"
    path.write_bytes(b"# f\xfcr den Proxy\r\nA=one,\\\ntwo\nB=kept\\")
    changed = with_variables(read_settings(path), {"A": "new"})
    assert changed.encode(errors="surrogateescape").startswith(b"# f\xfcr den Proxy\r\nB=")
    assert parse_variables(changed) == {"A": "new", "B": "kept"}


@pytest.mark.parametrize(
    ("line", "problem"),
    [(b'B="open', "has no closing quotation mark"), (b"B=f\xfcr", "isn't valid UTF-8")],
)
def test_error_names_the_file_and_the_line(tmp_path: Path, line: bytes, problem: str) -> None:
    path = tmp_path / "console.env"
    path.write_bytes(b"A='two\nlines'\n" + line + b"\nC=3\n")
    with pytest.raises(InvalidSettings) as error:
        read_settings(path)
    assert str(error.value) == f"{path}, line 3: the value of B {problem}"


@pytest.mark.integration
@given(st.text("a '\"\\$#=\n\r\té", min_size=1))
def test_written_value_is_read_back(value: str) -> None:
    assert parse_variables(with_variables("B=1", {"A": value})) == {"A": value, "B": "1"}
