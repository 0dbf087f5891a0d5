"""Compiles the JSON Schema of a prefix rule. Schemas that could make validation slow are rejected.

Validation must take time linear in the value's size. So patterns can't backtrack, `uniqueItems`
uses a hash that clients can't predict, and the number of subschemas per element is limited."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote

import jsonschema_rs

from kvserver.rules.values import children

APPLIED_MAX: Final = 1000
"""Maximum number of JSON subschemas that may apply to the same element of a validated value."""
APPLIED_DEPTH_MAX: Final = 32
"""How deeply JSON Schemas may include each other (by `$ref`, `allOf` and so on) for one element."""
ANALYSIS_STEPS_MAX: Final = 200_000

UNSUPPORTED: Final = ("unevaluatedProperties", "unevaluatedItems", "$dynamicRef", "$recursiveRef")
"""JSON Schema keywords that are rejected, because their validation time can't be bounded."""

Schema = dict[str, Any]


@lru_cache(maxsize=64)
def validator(schema_json: str) -> jsonschema_rs.Validator:
    """Compile a schema into a validator. Raises ValueError or `jsonschema_rs.ReferencingError`."""
    schema = json.loads(schema_json)
    _refuse_other_resources(schema)
    _limit_subschemas(schema)
    return jsonschema_rs.validator_for(
        schema,
        offline=True,
        validate_formats=False,
        pattern_options=jsonschema_rs.RegexOptions(),
        keywords={"uniqueItems": UniqueItems},
    )


class UniqueItems:
    """A linear-time check of JSON Schema's `uniqueItems`; the library's can be quadratic."""

    def __init__(self, parent_schema: Schema, value: Any, schema_path: list[str | int]) -> None:
        self._is_required = value is True

    def validate(self, instance: Any) -> None:
        if self._is_required and isinstance(instance, list):
            items = json.loads(json.dumps(instance), parse_float=_whole_as_int)
            if len({json.dumps(item, sort_keys=True) for item in items}) < len(items):
                raise ValueError("the items are not unique")


def _whole_as_int(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number


def _refuse_other_resources(root: Schema) -> None:
    """Reject a JSON Schema that has `$id` or `$schema` anywhere but at the top level, because they
    would change what a `$ref` refers to."""
    names = ["$id", "$schema"] + (["id"] if "draft-04" in str(root.get("$schema")) else [])
    level = list(children(root))
    while level:
        for name in names:
            if any(isinstance(node, dict) and isinstance(node.get(name), str) for node in level):
                raise ValueError(f"{name} is supported only at the top")
        level = [child for parent in level for child in children(parent)]


def _limit_subschemas(root: Schema) -> None:
    """Reject a JSON Schema in which more than `APPLIED_MAX` subschemas can apply to the same
    element of a value. Validating against such a schema could take exponential time."""
    seen = set()
    waiting = [[root]]
    steps = 0
    while waiting:
        applied: list[Schema] = []
        for schema in waiting.pop():
            _add_applied(root, schema, applied, 0)
        steps += len(applied)
        combination = tuple(sorted(map(id, applied)))
        if combination in seen:
            continue
        seen.add(combination)
        for schemas in _for_each_part(applied):
            waiting.append(schemas)
            steps += len(applied) + len(schemas)
            if steps > ANALYSIS_STEPS_MAX:
                raise ValueError("too many combinations of subschemas")


def _add_applied(root: Schema, schema: Any, applied: list[Schema], depth: int) -> None:
    """Add to `applied` a JSON Schema and the schemas that it includes, for example by `$ref`."""
    if not isinstance(schema, dict):
        return
    applied.append(schema)
    if len(applied) > APPLIED_MAX or depth > APPLIED_DEPTH_MAX:
        raise ValueError("too many subschemas apply to the same part of a value")
    for name in UNSUPPORTED:
        if name in schema:
            raise ValueError(f"{name} is not supported")
    inner = [schema.get(name) for name in ("not", "if", "then", "else")]
    for name in ("allOf", "anyOf", "oneOf", "dependentSchemas", "dependencies"):
        inner += children(schema.get(name))
    if "$ref" in schema:
        inner.append(_target(root, schema["$ref"]))
    for subschema in inner:
        _add_applied(root, subschema, applied, depth + 1)


def _target(root: Schema, reference: Any) -> Any:
    if not isinstance(reference, str) or reference.partition("/")[0] != "#":
        raise ValueError("$ref is supported only with # or #/ and a path in the same schema")
    found: Any = root
    try:
        for step in unquote(reference).split("/")[1:]:
            name = step.replace("~1", "/").replace("~0", "~")
            found = found[int(name) if isinstance(found, list) else name]
    except (LookupError, TypeError, ValueError):
        raise ValueError(f"{reference} does not exist") from None
    return found


def _for_each_part(applied: list[Schema]) -> Iterator[list[Any]]:
    """Yield lists of subschemas, one list for each kind of child that a JSON value can have.
    `applied` holds the JSON Schemas of the value itself.

    The kinds are: each named property, all other properties, each leading array item, all later
    items, and property names."""
    objects = [(_field(s, "properties", dict), s.get("additionalProperties")) for s in applied]
    patterns = [pattern for s in applied for pattern in children(s.get("patternProperties"))]
    for name in {None, *(name for named, _ in objects for name in named)}:
        yield [named.get(name, other) for named, other in objects] + patterns
    arrays = [(_field(s, "prefixItems", list), s.get("items")) for s in applied]
    arrays += [(_field(s, "items", list), s.get("additionalItems")) for s in applied]
    contains = [s.get("contains") for s in applied]
    for at in range(max((len(first) for first, _ in arrays), default=0) + 1):
        yield [first[at] if at < len(first) else later for first, later in arrays] + contains
    yield [s.get("propertyNames") for s in applied]


def _field(schema: Schema, name: str, kind: type) -> Any:
    found = schema.get(name)
    return found if isinstance(found, kind) else kind()
