"""Parses the JSON and YAML of an imported file, within limits on memory.

Both formats become the same tree of nodes. A node is text, a boolean, None, a list, or a mapping.
A mapping is a tuple of (name, node), because a dictionary would hide repeated names. Numbers stay
text, so that they can be stored as they were written."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, TYPE_CHECKING, Any

import yaml

from kvserver.admin.values.value_check import YAML_DEPTH_MAX, YamlReader

if TYPE_CHECKING:
    from _typeshed import SupportsRead

LINE_CHARACTERS_MAX = 16 * 1024 * 1024
"""The length limit of a line or a JSON document: enough for the largest value that a server accepts
by default, even with every byte escaped."""

FIELDS_MAX = 300_000
"""The limit on the fields of an entry, or of a document that is read as a whole. It limits memory,
because a parsed field is many times larger than its text. etcdctl prints up to six for each key."""

CONVERSION_ADVICE = "To convert TOML, INI and other formats, see `kvctl guide configuration`"
JSON_COMMENT = "JSON can't have comments; remove them"
LARGE_FILE_ADVICE = "use one line for each key, as `kvctl export` does"
NO_BREAK_SPACE = "A colon is followed by a no-break space (U+00A0); use an ordinary space"
NOT_JSON = (
    "the file doesn't begin with a JSON object or list. A YAML file needs a name that ends in "
    f".yaml, or `--format yaml` in kvctl. {CONVERSION_ADVICE}"
)
NDJSON_ADVICE = (
    ". If the file has a JSON object on each line, as `kvctl export` prints by default, give it a "
    "name that ends in .ndjson, or use `--format ndjson` in kvctl"
)
SECOND_DOCUMENT = (
    "a second YAML document begins here, which may not be meant to be merged with the first. "
    "Put each document into its own file"
)
CUT_ENTRY = re.compile(r'\{"key(?:_base64)?": ".*[^}\s]')
"""Matches a line of an export that has neither its closing brace nor its line end."""
CUT_LINE = (
    "the file ends early, in the middle of this line. Export the keys again. To "
    "import only the other keys on purpose, remove the line"
)
JSON_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?')
SECTION_HEADER = re.compile(r"\s*+\[++ *+[^\W\d][^{]*\]")
"""Matches the first line of most TOML and INI files, which begins like a JSON list."""
YAML_NULLS = ("", "~", "null", "Null", "NULL")


class KeyFileError(ValueError):
    """The file can't be imported; the message says where and why."""

    def __init__(self, message: str) -> None:
        # Text that is quoted from the file may contain surrogates, which can't be printed.
        super().__init__(message.encode(errors="backslashreplace").decode())


class Text(str):
    """A name or a value. In YAML, `line` is its line number."""

    __slots__ = ("line",)
    line: int


class Unquoted(Text):
    """Text without quotes, which may be a number or a boolean."""

    __slots__ = ()


class JsonNumber(Unquoted):
    """A number in JSON. Unlike YAML's unquoted text, it is never meant as a string."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Part:
    """One entry of a file, or a whole document. `place` is a text such as "line 3"."""

    place: str
    node: Any
    is_document: bool = False


def json_parts(stream: IO[bytes]) -> Iterator[Part]:
    """Yield the lines of NDJSON, the items of a JSON list, or one JSON object. Closes `stream`."""
    buffered = io.BufferedReader(stream)  # type: ignore[type-var, arg-type, unused-ignore]
    encoding = json.detect_encoding(buffered.peek(4)[:4])
    try:
        with io.TextIOWrapper(buffered, encoding) as text:
            yield from _json_parts(text)
    except UnicodeError:
        raise KeyFileError("the file is not valid UTF-8 or UTF-16; save it as UTF-8") from None


def _json_parts(text: IO[str]) -> Iterator[Part]:
    lines = _filled_lines(text)
    head = list(islice(lines, 2))
    if not head:
        return
    number, document = head[0]
    _check_beginning(document.lstrip(), number)
    for second_number, second in head[1:]:
        # Within one document, only a comma or a closing bracket can follow an object.
        if document.rstrip().endswith("}") and not second.lstrip().startswith((",", "}", "]")):
            for number, line in chain(head, lines):
                if CUT_ENTRY.fullmatch(line):
                    raise KeyFileError(f"line {number}: {CUT_LINE}")
                yield Part(f"line {number}", _parse_json(line.rstrip(), number))
            return
        document += "\n" * (second_number - number - 1) + second + text.read(LINE_CHARACTERS_MAX)
    _check_length(document, "the JSON document")
    node = _parse_json(document.rstrip(), number)
    if isinstance(node, list):
        yield from (Part(f"entry {position}", item) for position, item in enumerate(node, 1))
    else:
        yield Part(f"line {number}", node, is_document=True)


def _check_beginning(text: str, line: int) -> None:
    """Raise `KeyFileError` if the first line of a file shows that it isn't JSON."""
    if text.startswith(("//", "/*")):
        raise KeyFileError(f"line {line}: {JSON_COMMENT}")
    if SECTION_HEADER.match(text):
        raise KeyFileError(f"line {line}: this is a section of TOML or INI. {CONVERSION_ADVICE}")
    if not text.startswith(("{", "[")):
        comment = "JSON can't have comments, so " if text.startswith("#") else ""
        raise KeyFileError(f"line {line}: {comment}{NOT_JSON}")


def _filled_lines(text: IO[str]) -> Iterator[tuple[int, str]]:
    """Yield the lines that aren't blank, with their numbers."""
    for number, line in enumerate(iter(lambda: text.readline(LINE_CHARACTERS_MAX + 1), ""), 1):
        _check_length(line, f"line {number}")
        if not line.isspace():
            yield number, line


def _check_length(text: str, name: str) -> None:
    if len(text) > LINE_CHARACTERS_MAX:
        raise KeyFileError(
            f"{name} is longer than {LINE_CHARACTERS_MAX} characters; {LARGE_FILE_ADVICE}"
        )


def _parse_json(text: str, line: int) -> Any:
    """Parse the JSON that begins at `line`."""
    # Estimate the number of fields before parsing, from the punctuation outside of strings.
    structure = JSON_STRING.sub("", text, count=2 * FIELDS_MAX)
    if max(structure.count(","), structure.count("[") + structure.count("{")) >= FIELDS_MAX:
        raise KeyFileError(f"line {line}: too many fields; {LARGE_FILE_ADVICE}")
    try:
        return json.loads(
            text,
            object_pairs_hook=tuple,
            parse_int=JsonNumber,
            parse_float=JsonNumber,
            parse_constant=JsonNumber,
        )
    except json.JSONDecodeError as error:
        problem = error.msg
        # Python reports a trailing comma at the bracket or, from 3.13 on, at the comma.
        rest = text[len(text[: error.pos].rstrip().removesuffix(",")) :]
        if text.startswith(("//", "/*", "#"), error.pos):
            problem = JSON_COMMENT
        elif re.match(r"\s*,\s*[}\]]", rest):
            problem = "JSON doesn't allow a comma after the last item"
        raise KeyFileError(
            f"line {line + error.lineno - 1}: invalid JSON in column {error.colno}: {problem}"
        ) from None
    except RecursionError:
        raise KeyFileError(f"line {line}: nested too deeply") from None


def yaml_mapping(stream: SupportsRead[bytes]) -> Part:
    """Read a file with one mapping, in YAML or JSON. Its names and values are `Text`."""
    parts = list(islice(yaml_parts(stream), 2))
    if not parts:
        raise KeyFileError("the file is empty")
    if not parts[0].is_document or not isinstance(parts[0].node, tuple):
        raise KeyFileError(f"{parts[0].place}: expected a mapping")
    if len(parts) > 1:
        raise KeyFileError(f"{parts[1].place}: {SECOND_DOCUMENT}")
    return parts[0]


def yaml_parts(stream: SupportsRead[bytes]) -> Iterator[Part]:
    """Yield the items of a YAML list one at a time, or a YAML mapping as a whole."""
    counter = _LineCounter(stream)
    events = yaml.parse(counter, Loader=YamlReader)
    is_in_list = False
    try:
        for event in events:
            if isinstance(event, yaml.SequenceStartEvent) and not is_in_list:
                is_in_list = True
            elif isinstance(event, yaml.SequenceEndEvent):
                is_in_list = False
            elif isinstance(event, yaml.NodeEvent):
                node = _yaml_node(event, _limited(events, 2 * FIELDS_MAX, _place(event)), 0)
                if is_in_list or node is not None:  # a document may be empty
                    yield Part(_place(event), node, is_document=not is_in_list)
    except yaml.reader.ReaderError as error:
        raise KeyFileError(
            f"line {counter.line_at(error.position)}: invalid YAML: {error.reason}. "
            "Check that the file is saved as UTF-8"
        ) from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        place = f"line {mark.line + 1}: " if mark else ""
        problem = getattr(error, "problem", None) or str(error).splitlines()[0]
        advice = counter.advice(problem)
        raise KeyFileError(f"{place}invalid YAML: {problem}{advice}") from None


class _LineCounter:
    """Counts the lines of a stream, because the YAML parser reports only the offset of an invalid
    character. The parser checks each chunk as soon as it has read it.

    Also notes invisible characters, because the parser's errors don't mention them."""

    def __init__(self, stream: SupportsRead[bytes]) -> None:
        self._has_tabs = False
        self._has_no_break_spaces = False
        self._stream = stream
        self._chunk = b""
        self._chunk_offset = 0
        self._chunk_line = 1

    def read(self, size: int = -1, /) -> bytes:
        self._chunk_offset += len(self._chunk)
        self._chunk_line += self._chunk.count(b"\n")
        self._chunk = self._stream.read(size)
        self._has_tabs |= b"\t" in self._chunk
        self._has_no_break_spaces |= b":\xc2\xa0" in self._chunk
        return self._chunk

    def advice(self, problem: str) -> str:
        """Explain an error of the parser whose text doesn't name the cause."""
        if "<document start>" in problem:
            return NDJSON_ADVICE
        if "cannot start any token" in problem:
            tabs = ". YAML must be indented with spaces, not with tabs" if self._has_tabs else ""
            return f"{tabs}. Text that begins with @, ` or % needs quotes"
        return f". {NO_BREAK_SPACE}" if self._has_no_break_spaces else ""

    def line_at(self, offset: int) -> int:
        return self._chunk_line + self._chunk.count(b"\n", 0, max(0, offset - self._chunk_offset))


def _limited(events: Iterator[Any], count_max: int, place: str) -> Iterator[Any]:
    yield from islice(events, count_max)
    raise KeyFileError(f"{place}: too many fields; use a list of entries, as `kvctl export` does")


def _yaml_node(event: Any, events: Iterator[Any], depth: int) -> Any:
    """Build the node that begins with `event`, and continues in `events`."""
    if isinstance(event, yaml.AliasEvent):
        raise KeyFileError(f"{_place(event)}: YAML aliases are not supported; repeat the value")
    if event.tag not in (None, "!", "tag:yaml.org,2002:str"):
        raise KeyFileError(
            f"{_place(event)}: YAML tags are not supported; use value_base64 for bytes"
        )
    if depth > YAML_DEPTH_MAX:
        raise KeyFileError(f"{_place(event)}: nested too deeply")
    if isinstance(event, yaml.ScalarEvent):
        is_quoted = event.style or event.tag
        if not is_quoted and event.value in YAML_NULLS:
            return None
        text = Text(event.value) if is_quoted else Unquoted(event.value)
        text.line = _line(event)
        return text
    children = []
    while not isinstance(child := next(events), yaml.CollectionEndEvent):
        children.append(_yaml_node(child, events, depth + 1))
    if isinstance(event, yaml.SequenceStartEvent):
        return children
    names = children[::2]
    if not all(isinstance(name, str) for name in names):
        raise KeyFileError(f"{_place(event)}: a name in this mapping isn't text; put it in quotes")
    if any(isinstance(name, Unquoted) and name == "<<" for name in names):
        raise KeyFileError(f"{_place(event)}: YAML merges (<<) are not supported; list the fields")
    return tuple(zip(names, children[1::2], strict=True))


def _place(event: Any) -> str:
    return f"line {_line(event)}"


def _line(event: Any) -> int:
    return int(event.start_mark.line) + 1
