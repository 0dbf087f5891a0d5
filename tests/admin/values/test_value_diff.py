"""The comparison of values by fields and words."""

from __future__ import annotations

import json

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.admin.values.value_diff import differences

LONG = "word " * 20


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ('{"spec":{"replicas":3}}', '{"spec": {"replicas": 5}}', ["spec.replicas: 3 → 5"]),
        ("spec:\n  replicas: 3\n", "spec: {replicas: 5}", ["spec.replicas: 3 → 5"]),
        ('{"a":1}', '{"b.c":[null]}', ["a: removed 1", '["b.c"]: added [null]']),
        ("[1,2,3]", "[0,1,2,3]", ["[0]: added 0"]),
        ("[1,2]", '[true,"2"]', ["[0]: 1 → true", '[1]: 2 → "2"']),
        ("[0.10000000000000001]", "[0.1]", ["[0]: 0.10000000000000001 → 0.1"]),
        ("metadata: {}", "metadata: {managedFields: 1}", ["metadata.managedFields: added 1"]),
        ("e: [{name: A, v: 1}]", "e: [{name: A, v: 2}]", ["e[A].v: 1 → 2"]),
        ("e: [{port: 80, v: 1}]", "e: [{port: 80, v: 2}]", ["e[port=80].v: 1 → 2"]),
        ("e: [{type: A}, {type: B}]", "e: [{type: B}, {type: A}]", ["e (order): A, B → B, A"]),
        (
            "e: [{w: 1, node: a}, {w: 2, node: b}]",
            "e: [{w: 1, node: b}]",
            ['e[a]: removed {"w": 1, "node": "a"}', "e[b].w: 2 → 1"],
        ),
        (
            "e: [{url: a, type: x}, {url: b, type: z}]",
            "e: [{url: a, type: z}, {url: b, type: x}]",
            ['e[a].type: "x" → "z"', 'e[b].type: "z" → "x"'],
        ),
        ("pw=•••#1", "pw=•••#2\nssl=off", ["hidden text changed", "pw=•••#2[added \nssl=off]"]),
        ("[[1],[2]]", "[[3]]", ["[0]: removed [1]", "[1]: removed [2]", "[0]: added [3]"]),
        ("a: 3", "a: '3'", ['a: 3 → "3"']),
        ('{"a":1,"b":"#"}', '{\n "b": "#",\n "a": 1\n}\n', []),
        ("a: [x]", "a:\n- 'x'\n", []),
        ("a: 1 # old", "a: 1 # new", ["a: 1 # [old → new]"]),
        ('{"a":1}', '{"a":1,}', ['{"a":1[added ,]}']),
        ('{"a":1,"a":3}', '{"a":2,"a":3}', ['{"a":[1 → 2],"a":3}']),
        ("a: &x [1]\nb: *x", "a: &x [2]\nb: *x", ["a[0]: 1 → 2"]),
        ("a: !x b", "a: !y b", ["a: !x b → !y b"]),
        ("x\nlisten 80 ssl\ny", "x\nlisten 443 ssl\ny", ["listen [80 → 443] ssl"]),
        (f"a: {LONG}x", f"a: {LONG}y", ["a: …ord word word word word [x → y]"]),
    ],
)
def test_change_is_described_by_its_fields_or_words(before, after, expected) -> None:
    assert list(map(str, differences(before, after))) == expected


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("e: [{host: a, w: 1}, {host: a, w: 2}]", "e: [{host: b, w: 5}, {host: c, w: 5}]"),
        ("e: [{key: a, e: x}, {key: a, e: z}]", "e: [{key: a, e: z}, {key: b, e: x}]"),
        ("e: [{who: a, role: x}, {who: b, role: z}]", "e: [{who: b, role: x}, {who: c, role: z}]"),
    ],
)
def test_items_that_no_field_identifies_are_removed_and_added(before, after) -> None:
    sides = {(bool(found.old), bool(found.new)) for found in differences(before, after)}
    assert sides == {(True, False), (False, True)}


def test_kubernetes_metadata_is_listed_last_and_without_managed_fields() -> None:
    before, after = (
        f"metadata: {{generation: {n}, managedFields: {n}}}\nspec: {n}" for n in (1, 2)
    )
    assert [found.path for found in differences(before, after)] == ["spec", "metadata.generation"]


def test_deeply_nested_value_is_compared_as_text() -> None:
    before, after = ("[" * 5000 + digit + "]" * 5000 for digit in "12")
    assert [(found.old, found.new) for found in differences(before, after)] == [("1", "2")]


TREES = st.recursive(
    st.sampled_from([None, True, 1, "1", ""]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["a", "name"]), inner),
    max_leaves=4,
)


@pytest.mark.integration
@settings(deadline=None)
@given(TREES, TREES, st.sampled_from([json.dumps, yaml.safe_dump]))
def test_only_equal_documents_have_no_differences(old, new, dump) -> None:
    is_equal = json.dumps(old, sort_keys=True) == json.dumps(new, sort_keys=True)
    assert (not differences(dump([old], indent=2), dump([new], indent=4))) == is_equal


@pytest.mark.parametrize(
    ("old", "new", "change"), [("x", "y", "x → y"), ("", "b", "added b"), ("ab", "", "removed ab")]
)
def test_long_word_is_reduced_to_the_part_that_differs(old: str, new: str, change: str) -> None:
    [difference] = differences(*(f"{'a' * 900}-{part}-{'z' * 900}" for part in (old, new)))
    assert str(difference) == f"…{'a' * 23}-[{change}]-{'z' * 23}…"
