"""Fuzzes prefix rules, stored with and without validation, and the values that they apply to."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from kvserver.apply.command import Kind
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rules.rule import KINDS
from tests.fuzz import api
from tests.fuzz.choices import YAML_TEXTS, Choices
from tests.fuzz.member import running

RULE_KEYS = (b"keydeck/rules/a", b"keydeck/rules/b", b"keydeck/rules/\xff")
NUMBERS = (0, 2, -1, 0.1, 1e308, 1e-320, 2**64)
KEYWORDS = {
    "type": ("object", "array", "string", ["number", "null"]),
    "$ref": ("#", "#/$defs/a", "#/properties/a", "#/allOf/0", "#/allOf/²", "#%ff", "http://a/"),
    "$schema": (
        "http://json-schema.org/draft-04/schema#",
        "http://json-schema.org/draft-07/schema",
    ),
    "pattern": ("^(a+)+$", "(?=a)", "(a{99}){99}", "[", "\\p{L}"),
    "uniqueItems": (True,),
    "required": (["a"],),
    "enum": ([1, "a", [1.0]],),
    **dict.fromkeys(("multipleOf", "maximum", "minLength", "maxItems"), NUMBERS),
}
WITH_SCHEMA = ("items", "not", "if", "then", "contains", "additionalProperties", "propertyNames")
WITH_MAPPING = ("properties", "patternProperties", "$defs", "dependentSchemas")
WITH_LIST = ("allOf", "anyOf", "oneOf", "prefixItems")
VALUES = ({"a": {"a": [1, 1.0]}, "b": "text"}, [[1], [1], 1e308], "a" * 3000 + "!", 7)


def schema(choose: Choices, depth: int = 0) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for _ in choose.up_to(3):
        name = choose.one_of((*KEYWORDS, *(WITH_SCHEMA + WITH_MAPPING + WITH_LIST) * (depth < 3)))
        if name in KEYWORDS:
            found[name] = choose.one_of(KEYWORDS[name])
        elif name in WITH_LIST:
            found[name] = [schema(choose, depth + 1), schema(choose, depth + 1)]
        else:
            inner = schema(choose, depth + 1)
            found[name] = {"a": inner} if name in WITH_MAPPING else inner
    return found


def rule(choose: Choices) -> bytes:
    fields: dict[str, Any] = {"prefix": choose.text("a", "a", "keydeck/", "\U0010ffff")}
    if choose.one_in(2):
        fields["schema"] = schema(choose)
    for _ in choose.up_to(2):
        name = choose.one_of([name for name in KINDS if name not in ("prefix", "schema")])
        fields[name] = choose.number() if KINDS[name] is int else choose.text("json", "yaml")
    return choose.damaged(choose.json(fields, 60).encode(), 16)


def value(choose: Choices) -> bytes:
    text = choose.one_of(YAML_TEXTS) if choose.one_in(4) else choose.json(choose.one_of(VALUES), 6)
    return choose.damaged(text.encode(), 8)


async def run(choose: Choices, directory: Path) -> None:
    async with running(directory) as member:
        await api.fill(member)
        for _ in choose.up_to(20):
            put = rpc.PutRequest(key=choose.one_of(RULE_KEYS), value=rule(choose))
            if choose.one_in(4):  # as if a member of etcd had stored it
                member.core.member.proposals.propose(Kind.PUT, put, None)
                await asyncio.sleep(1.1)
            else:
                await member.call("/etcdserverpb.KV/Put", put)
            for _ in choose.up_to(6):
                put = rpc.PutRequest(key=choose.one_of((b"a", b"a/2")), value=value(choose))
                await member.call("/etcdserverpb.KV/Put", put)
            path = api.choose_method(choose)
            known = {**api.KNOWN, "value": (value(choose),)}
            body = api.request(choose, api.METHODS[path].input_type, known, is_valid=True)
            await member.call(path, body, seconds=0.02)
