"""Parses and validates the web form in which a user builds an etcd transaction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import cast

from console.domain.byte_text import parse
from console.domain.keys.draft import lease_error
from console.domain.keys.txn import SIGNS, TARGETS
from console.domain.records import INT64_MAX
from console.domain.values.decoders import submitted_bytes
from kvserver.client.key_ranges import FROM_NUL, prefix_range
from kvserver.client.txn import Compare, Delete, Get, Operation, Put, Sign, Target, Txn

ROWS_MAX = 128
GET_LIMIT = 100
"""The maximum number of keys that a get of a range returns."""

COMPARE_FIELDS = ("target", "key", "sign", "given")
OPERATION_FIELDS = ("op", "key", "span", "value", "lease")
SPANS = (("key", "this key"), ("prefix", "prefix"), ("from", "from it on"))
OPS = ("put", "get", "delete")


@dataclass(slots=True)
class Row:
    """One compare or operation in the transaction form: the entered `fields` and a validation
    `error`."""

    fields: dict[str, str]
    error: str = ""

    @property
    def is_blank(self) -> bool:
        return not self.fields["key"]


@dataclass(slots=True)
class TxnForm:
    compares: list[Row] = field(default_factory=list)
    then: list[Row] = field(default_factory=list)
    otherwise: list[Row] = field(default_factory=list)

    @classmethod
    def from_lists(cls, values: Callable[[str], list[str]]) -> TxnForm:
        """Read a submitted form. `values(name)` returns a field's values in the order of the
        rows."""

        def rows(prefix: str, names: tuple[str, ...]) -> list[Row]:
            columns = [values(f"{prefix}_{name}")[:ROWS_MAX] for name in names]
            return [Row(dict(zip(names, row, strict=True))) for row in zip(*columns, strict=False)]

        return cls(
            rows("if", COMPARE_FIELDS),
            rows("then", OPERATION_FIELDS),
            rows("else", OPERATION_FIELDS),
        )

    @property
    def rows(self) -> list[Row]:
        return self.compares + self.then + self.otherwise

    @property
    def has_errors(self) -> bool:
        return any(row.error for row in self.rows)

    def with_blanks(self) -> TxnForm:
        """Return this form with one empty row at the end of each section."""
        compare = {"target": "mod", "key": "", "sign": "=", "given": ""}
        operation = {"op": "put", "key": "", "span": "key", "value": "", "lease": ""}
        return TxnForm(
            [*_filled_rows(self.compares), Row(dict(compare))],
            [*_filled_rows(self.then), Row(dict(operation))],
            [*_filled_rows(self.otherwise), Row(dict(operation))],
        )

    def txn(self) -> Txn:
        """Parse the form into a transaction. Invalid rows get an error message and are left out."""
        guards = [_read(row, _guard) for row in _filled_rows(self.compares)]
        then, otherwise = (
            [_read(row, _operation) for row in _filled_rows(rows)]
            for rows in (self.then, self.otherwise)
        )
        return Txn(_without_none(guards), _without_none(then), _without_none(otherwise))


def _filled_rows(rows: list[Row]) -> list[Row]:
    return [row for row in rows if not row.is_blank]


def _without_none(found: list[object]) -> tuple:  # type: ignore[type-arg]
    return tuple(item for item in found if item is not None)


def _read(row: Row, parse_row: Callable[[dict[str, str]], object]) -> object:
    try:
        return parse_row(row.fields)
    except ValueError as error:
        row.error = f"{str(error)[:1].upper()}{str(error)[1:]}."
        return None


def _guard(fields: dict[str, str]) -> Compare:
    target, sign = cast(Target, fields["target"]), cast(Sign, fields["sign"])
    text = fields["given"].strip()
    if target not in TARGETS or sign not in SIGNS:
        raise ValueError("unknown comparison")
    key = parse(fields["key"])
    if target == "value":
        return Compare(key, target, sign, submitted_bytes(fields["given"]))
    if target == "lease":
        if text not in {"", "0"} and (why := lease_error(text)):
            raise ValueError(why.rstrip("."))
        return Compare(key, target, sign, int(text or "0", 16))
    if not text.isascii() or not text.isdecimal() or int(text) > INT64_MAX:
        raise ValueError(f"{target} must be compared with a whole number")
    return Compare(key, target, sign, int(text))


def _operation(fields: dict[str, str]) -> Operation:
    key, span = parse(fields["key"]), fields["span"]
    if fields["op"] == "put":
        if span != "key":
            raise ValueError("a put writes one key")
        return _put(key, fields)
    end = {"prefix": prefix_range(key).end, "from": FROM_NUL}.get(span, b"")
    if fields["op"] == "delete":
        return Delete(key, end)
    if fields["op"] == "get":
        return Get(key, end, limit=GET_LIMIT if end else 0)
    raise ValueError("unknown operation")


def _put(key: bytes, fields: dict[str, str]) -> Put:
    value, lease = submitted_bytes(fields["value"]), fields["lease"].strip()
    if lease == "keep":
        return Put(key, value, keeps_lease=True)
    if lease and (why := lease_error(lease)):
        raise ValueError(f"{why.rstrip('.')}, or the word keep")
    return Put(key, value, int(lease, 16) if lease else 0)
