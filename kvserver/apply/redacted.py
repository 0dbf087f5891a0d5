"""Formats requests for log messages. Values are replaced by their sizes, and passwords and all
other details of users and roles are omitted (spec/observability.md §6)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf import text_format
from google.protobuf.message import Message

from kvserver.proto import rpc_pb2
from kvserver.wire.plain_requests import PlainPut, PlainTxn

TEXT_CHARACTERS_MAX = 2000
"""Maximum length of a request's text in a log message. The rest is cut off."""
SECRET_TYPE_PREFIXES = ("Auth", "InternalAuth", "Authenticate")
"""Prefixes of the request types whose content isn't logged: it has user names or passwords."""


def redacted(request: object) -> str:
    """Format a request for the log, as one line without values or passwords. Formatting stops at a
    length limit, because a transaction can contain very many operations."""
    if isinstance(request, PlainPut | PlainTxn):
        request = request.message()
    if not isinstance(request, Message) or type(request).__name__.startswith(SECRET_TYPE_PREFIXES):
        return ""
    text = ""
    for piece in _text_pieces(request):
        text += piece
        if len(text) > TEXT_CHARACTERS_MAX:
            return text[:TEXT_CHARACTERS_MAX] + "…"
    return text


def _text_pieces(request: Message) -> Iterator[str]:
    if isinstance(request, rpc_pb2.PutRequest | rpc_pb2.Compare):
        yield _without_value(request, "value")
    elif isinstance(request, rpc_pb2.TxnRequest):
        separator = ""
        for name in ("compare", "success", "failure"):
            for part in getattr(request, name):
                yield f"{separator}{name}:<"
                yield from _text_pieces(part)
                yield ">"
                separator = " "
    elif isinstance(request, rpc_pb2.RequestOp):
        kind = request.WhichOneof("request")
        if kind is not None:
            yield f"{kind}:<"
            yield from _text_pieces(getattr(request, kind))
            yield ">"
    else:
        yield _one_line_text(request)


def _without_value(request: Any, field: str) -> str:
    value = getattr(request, field)
    shortened = type(request)()
    shortened.CopyFrom(request)
    shortened.ClearField(field)
    size = f"{field}_size:{len(value)}"
    return f"{_one_line_text(shortened)} {size}".lstrip()


def _one_line_text(request: Message) -> str:
    for field, value in request.ListFields():
        if isinstance(value, bytes | str) and len(value) > TEXT_CHARACTERS_MAX:
            shortened = type(request)()
            shortened.CopyFrom(request)
            setattr(shortened, field.name, value[:TEXT_CHARACTERS_MAX])
            return _one_line_text(shortened)
    return str(text_format.MessageToString(request, as_one_line=True)).strip()
