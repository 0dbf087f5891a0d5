"""The mistakes for which an import's error suggests a remedy. kvctl's tests and the console's make
each mistake, look for the advice, follow it, and compare the keys.

`@/` stands for the folder of the test. The names in `before` and `after` are relative to it."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Attempt:
    """One import. `deleted_first` is a key that the user deletes before it."""

    text: str
    name: str = "keys.yaml"
    prefix: str = "@/"
    stripped: str = ""
    deletes: bool = False
    deleted_first: str = ""
    confirms: bool = False
    encoding: str = "utf-8"

    def data(self, folder: str) -> bytes:
        return self.text.replace("@/", folder).encode(self.encoding)


@dataclass(frozen=True)
class Remedy:
    advice: str
    mistake: Attempt
    changes: dict[str, object]
    after: dict[str, str]
    before: dict[str, str] = field(default_factory=dict)

    @property
    def corrected(self) -> Attempt:
        return replace(self.mistake, **self.changes)


def edit(advice: str, wrong: str, right: str, after: dict[str, str], name: str = "keys.yaml"):
    """A remedy that only changes the file's text."""
    return Remedy(advice, Attempt(wrong, name), {"text": right}, after)


def line(key: str, **fields: object) -> str:
    """A line of an NDJSON export."""
    return json.dumps({"key": key, "value": "1", "mod_revision": str(len(key))} | fields) + "\n"


def ndjson(*lines: str) -> Attempt:
    return Attempt("".join(lines), "keys.ndjson", prefix="")


A = {"a": "1"}
AB = {"a": "1", "b": "1"}
JSON = "keys.json"
START = "# Start of Keydeck export\n"
END = "# End of Keydeck export\n"
FIRST = line("@/a", first=True, more=True)
FULL = "- {key: '@/prod/a', value: 1}\n"
DOCUMENT = {"www": '{"a": 1}'}
CHANGED = {"www": '{"a": 2}'}
ADDED = DOCUMENT | {"db": '{"a": 2}'}
LIST = {"l/0": "a", "l/1": "b"}
ITEM = {"l/0/a": "0", "l/0/b": "0"}
PROD = {"prod/a": "0", "prod-eu/a": "0"}
ETCDCTL_KV = '{"key": "YQ==", "value": "MQ==", "mod_revision": 2}'

REMEDIES = {
    "empty section": edit("remove its line", "a: 1\nb:\n", "a: 1\n", A),
    "empty value": edit('write ""', "a:\n", 'a: ""\n', {"a": ""}),
    "null entry": edit('write ""', "- {key: a, value: }", '- {key: a, value: ""}', {"a": ""}),
    "empty mapping": edit("that is true", "tls: {}", "tls: true", {"tls": "true"}),
    "ambiguous": edit(
        "put it in quotes",
        "- {key: a, value: [no]}",
        "- {key: a, value: ['no']}",
        {"a": '["no"]'},
    ),
    "no-break space": edit("ordinary space", "a:\n  b:\u00a01", "a:\n  b: 1", {"a/b": "1"}),
    "tab": edit("with spaces", "a:\n\tb: 1", "a:\n  b: 1", {"a/b": "1"}),
    "reserved character": edit("needs quotes", "a: `b", "a: '`b'", {"a": "`b"}),
    "alias": edit("repeat the value", "a: &x 1\nb: *x", "a: &x 1\nb: 1", AB),
    "merge": edit("list the fields", "<<: {a: 1}", "a: 1", A),
    "tag": edit("value_base64", "a: !!binary MQ==", "- {key: a, value_base64: MQ==}", A),
    "name isn't text": edit("put it in quotes", "null: 1", "'null': 1", {"null": "1"}),
    "second document": edit("its own file", "a: 1\n---\nb: 1", "a: 1", A),
    "comment": edit("remove them", '// c\n{"a": 1}', '{"a": 1}', A, JSON),
    "partial": edit(
        '{"key": "partial"', "partial: x", '{"key": "partial", "value": "x"}', {"partial": "x"}
    ),
    "lease": edit(
        "quoted string",
        '{"key": "a", "value": 1, "lease": 5}',
        '{"key": "a", "value": 1, "lease": "0"}',
        A,
        JSON,
    ),
    "part of etcdctl's output": edit(
        "the whole output", f"[{ETCDCTL_KV}]", f'{{"kvs": [{ETCDCTL_KV}]}}', A, JSON
    ),
    "decoded part of etcdctl's output": edit(
        "remove the revisions",
        '[{"key": "host", "value": "mail", "mod_revision": 2}]',
        '[{"key": "host", "value": "mail"}]',
        {"host": "mail"},
        JSON,
    ),
    "etcdctl without values": edit(
        "without --keys-only",
        '{"kvs": [{"key": "YQ==", "mod_revision": 2}]}',
        f'{{"kvs": [{ETCDCTL_KV}]}}',
        A,
        JSON,
    ),
    "long names": edit(
        "Shorten the names", json.dumps({"k" * 9**5: [[]] * 600}), '{"a": 1}', A, JSON
    ),
    "YAML as JSON": Remedy("ends in .yaml", Attempt("a: 1", JSON), {"name": "keys.yaml"}, A),
    "NDJSON as YAML": Remedy(
        "ends in .ndjson", Attempt(FIRST + line("@/b")), {"name": "keys.ndjson"}, AB
    ),
    "Latin-1": Remedy(
        "as UTF-8", Attempt("a: Köln", encoding="latin-1"), {"encoding": "utf-8"}, {"a": "Köln"}
    ),
    "cut YAML": edit(
        f'add the line "{END.strip()}"', START + FULL, START + FULL + END, {"prod/a": "1"}
    ),
    "cut NDJSON": Remedy(
        """sed '$s/, "more": true//'""",
        ndjson(FIRST),
        {"text": FIRST.replace(', "more": true', "")},
        A,
    ),
    "NDJSON cut in a line": Remedy(
        "ends early, in the middle of this line",
        ndjson(line("@/a"), line("@/b")[:-9]),
        {"text": line("@/a")},
        A,
    ),
    "exported item, pruned": Remedy(
        "to delete all keys",
        Attempt(line("@/l/0/a"), JSON),
        {"deletes": True},
        {"l/0/a": "1"},
        ITEM,
    ),
    "exported record, confirmed": Remedy(
        "If these are independent records",
        Attempt(line("@/l/0/a"), JSON),
        {"confirms": True},
        ITEM | {"l/0/a": "1"},
        ITEM,
    ),
    "record above its documents": Remedy(
        "list of entries",
        Attempt("www: {a: 2}"),
        {"text": "- {key: www/x3, value: {a: 2}}"},
        {"www/x1": "{}", "www/x2": "{}", "www/x3": '{"a": 2}'},
        {"www/x1": "{}", "www/x2": "{}"},
    ),
    "keys outside the removed prefix": Remedy(
        "remove the keys outside it",
        Attempt(line("@/prod-eu/a") + line("@/prod/a"), JSON, "@/prod", "@/prod", deletes=True),
        {"text": line("@/prod/a")},
        PROD | {"prod/a": "1"},
        PROD,
    ),
    "moved first line": Remedy(
        'remove "first" from it',
        ndjson(line("@/b", more=True), FIRST, line("@/c")),
        {"text": line("@/b", more=True) + line("@/a", more=True) + line("@/c")},
        AB | {"c": "1"},
    ),
    "document, as an entry": Remedy(
        "list of entries",
        Attempt("www: {a: 2}"),
        {"text": "- {key: www, value: {a: 2}}"},
        CHANGED,
        DOCUMENT,
    ),
    "document, in quotes": Remedy(
        "JSON in quotes", Attempt("www: {a: 2}"), {"text": """www: '{"a": 2}'"""}, CHANGED, DOCUMENT
    ),
    "document, replaced": Remedy(
        "delete its key", Attempt("www: {a: 2}"), {"deleted_first": "www"}, {"www/a": "2"}, DOCUMENT
    ),
    "new record, as an entry": Remedy(
        "list of entries",
        Attempt("db: {a: 2}"),
        {"text": "- {key: db, value: {a: 2}}"},
        ADDED,
        DOCUMENT,
    ),
    "new record, in quotes": Remedy(
        "JSON in quotes", Attempt("db: {a: 2}"), {"text": """db: '{"a": 2}'"""}, ADDED, DOCUMENT
    ),
    "first settings among documents": Remedy(
        "an entry for each",
        Attempt("db: {a: 2}"),
        {"text": "- {key: db/a, value: 2}"},
        DOCUMENT | {"db/a": "2"},
        DOCUMENT,
    ),
    "shorter list, deleted": Remedy(
        "Delete these keys first", Attempt("l: [b]"), {"deleted_first": "l/1"}, {"l/0": "b"}, LIST
    ),
    "shorter list, pruned": Remedy(
        "to delete all keys", Attempt("l: [b]"), {"deletes": True}, {"l/0": "b"}, LIST
    ),
    "full names of another folder": Remedy(
        "Give the folder of the file's keys",
        Attempt(FULL, prefix="@/test/", deletes=True),
        {"stripped": "@/prod/"},
        {"test/a": "1"},
    ),
    "full names of the same folder": Remedy(
        "Give the folder of the file's keys",
        Attempt("'@/a': 1", deletes=True),
        {"stripped": "@/"},
        A,
    ),
    "whole names": Remedy(
        "give / instead",
        Attempt(START + "- {key: /a, value: 1}\n" + END),
        {"stripped": "/"},
        A,
    ),
    "full and relative names": Remedy(
        "Give all keys their full names",
        Attempt(FULL + "- {key: b, value: 1}", prefix="@/prod/"),
        {"text": FULL + "- {key: '@/prod/b', value: 1}"},
        {"prod/a": "1", "prod/b": "1"},
    ),
    "export without a slash": Remedy(
        "with its final slash",
        Attempt(line("@/prod-eu/a", more=True) + line("@/prod/a"), JSON, "@/prod", deletes=True),
        {"text": line("@/prod/a")},
        PROD | {"prod/a": "1"},
        PROD,
    ),
}
