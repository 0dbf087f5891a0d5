"""Prints a command's result in the format that `--write-out` selects (spec/tools.md §1)."""

from __future__ import annotations

import json
import sys
from binascii import b2a_base64
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from kvserver.tools.cli.arguments import EXIT_BAD_FORMAT, CommandFailed
from kvserver.tools.cli.printing import aligned
from kvserver.tools.cli.printing import table as boxed
from kvserver.tools.cli.terminal import one_line, write_binary

FORMATS = ("fields", "json", "protobuf", "simple", "table")
Rows = Sequence[Sequence[str]]


@dataclass(frozen=True, slots=True)
class Output:
    """Prints results to standard output in one format."""

    format: str
    is_hex: bool = False
    is_interactive: bool = False
    """Whether the output goes to a terminal and the user chose no output format."""

    def __post_init__(self) -> None:
        if self.format not in FORMATS:
            raise CommandFailed("unsupported output format", EXIT_BAD_FORMAT)

    def show(
        self,
        simple: Iterable[str | bytes],
        message: Message | None = None,
        *,
        data: object = None,
        protobuf: Message | None = None,
        fields: Iterable[str] | None = None,
        table: Rows | None = None,
        terminal_table: Rows | None = None,
    ) -> None:
        """Print a result in the output format that the user selected.

        Each argument holds the same result for a different format:

        - `simple`, `fields`: the lines of the formats with these names.
        - `message`: the response, for the JSON and protobuf formats.
        - `data`: replaces `message` in the JSON format.
        - `protobuf`: replaces `message` in the protobuf format.
        - `table`: the rows of a table; the first row has the column titles.
        - `terminal_table`: replaces `table` if `is_interactive` is true.

        Raises `CommandFailed` if the argument for the selected format is missing."""
        rows = terminal_table or table
        if self.is_interactive and rows:
            write_lines(columns([title.upper() for title in rows[0]], rows[1:]))
        elif self.format == "simple":
            write_lines(simple)
        elif self.format == "fields" and fields is not None:
            write_lines(fields)
        elif self.format == "json" and (data is not None or message is not None):
            write_lines([json_text(message if data is None else data)])
        elif self.format == "protobuf" and (protobuf is not None or message is not None):
            selected = protobuf if protobuf is not None else message
            assert selected is not None
            write_binary(selected.SerializeToString())
        elif self.format == "table" and table is not None:
            titles = [title.upper() for title in table[0]]
            write_lines([boxed(titles, _escaped_cells(table[1:])).removesuffix("\n")])
        else:
            raise CommandFailed(f"{self.format} not supported as output format", EXIT_BAD_FORMAT)
        sys.stdout.buffer.flush()


def columns(titles: Sequence[str], rows: Rows) -> list[str]:
    """Format `rows` as the lines of an aligned table. The cells may contain untrusted text."""
    titles, *rows = _escaped_cells([titles, *rows])
    return aligned(titles, rows)


def _escaped_cells(rows: Rows) -> Rows:
    return [[one_line(cell) for cell in row] for row in rows]


def write_lines(lines: Iterable[str | bytes]) -> None:
    """Write lines to standard output, each in one piece. Bytes are not decoded, because keys and
    values may be binary."""
    write = sys.stdout.buffer.write
    for line in lines:
        data = line if isinstance(line, bytes) else line.encode("utf-8", "surrogateescape")
        write(data + b"\n")


def json_text(value: object) -> str:
    """Return one line of JSON, with `<`, `>` and `&` escaped as Go's encoder does."""
    text = json.dumps(
        value, ensure_ascii=False, check_circular=False, separators=(",", ":"), default=_json_value
    )
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text


def _json_value(value: Any) -> object:
    """Convert bytes, a message or a repeated field to a type that `json` knows."""
    if isinstance(value, bytes):
        return b2a_base64(value, newline=False).decode()
    return json_fields(value) if isinstance(value, Message) else list(value)


def json_fields(message: Message) -> dict[str, Any]:
    """Return the fields of a protobuf message for `json_text`. The keys are the field names in the
    .proto file. Empty fields are left out, and enums are numbers."""
    return {field.name: value for field, value in message.ListFields()}
