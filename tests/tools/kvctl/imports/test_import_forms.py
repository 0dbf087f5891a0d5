"""`kvctl import` stores a file as its program reads it: mappings, documents and directories."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.client import Client
from kvserver.limits import REQUEST_BYTES_MAX
from tests.tools.cli.calling import Result

pytestmark = pytest.mark.integration


@pytest.fixture
def client(server) -> Iterator[Client]:
    with server.client() as client:
        client.delete("/", prefix=True)
        yield client


@pytest.fixture
def imported(kvctl) -> Callable[..., Result]:
    """A function that imports a document under /app/."""

    def run(document: object, *options: str) -> Result:
        words = ("import", "--prefix=/app/", "--yes", *options)
        return kvctl(*words, stdin=json.dumps(document).encode())

    return run


def contents(client: Client) -> dict[str, str]:
    return {kv.key.decode(): kv.value.decode() for kv in client.iterate(b"/")}


def test_list_becomes_numbered_keys(client, imported) -> None:
    imported({"servers": [{"url": "a"}, {"url": "b"}], "ports": [[80]], "none": []})
    assert contents(client) == {
        "/app/servers/0/url": "a",
        "/app/servers/1/url": "b",
        "/app/ports/0/0": "80",
    }


@pytest.mark.parametrize(
    ("longer", "shorter", "surplus"),
    [
        (["a", "b"], ["a"], "/app/list/1"),
        ([{"url": "a"}, {"url": "b"}], [{"url": "b"}], "/app/list/1/url"),
        ([{"url": "a", "w": 1}, {"url": "b"}], [{"url": "b"}, {"url": "a"}], "/app/list/0/w"),
        (["a"], [], "/app/list/0"),
        (list(range(10)), list(range(9)), "/app/list/9"),
        (list(range(12)), list(range(11)), "/app/list/11"),
        ([["a", "b"]], [["a"]], "/app/list/0/1"),
    ],
)
def test_list_that_would_keep_an_old_key_needs_prune(
    client, imported, longer, shorter, surplus
) -> None:
    imported({"list": longer, "other": 1})
    before = contents(client)
    document = {"list": shorter, "other": 2}
    refused = imported(document)
    assert refused.code == 3 and f"leave {surplus} behind" in refused.err
    assert contents(client) == before
    assert imported(document, "--prune=/app/").code == 0
    assert contents(client).keys() == before.keys() - {surplus}


@pytest.mark.parametrize(("length", "last"), [(10, "9"), (11, "10"), (100, "99"), (101, "100")])
def test_keys_of_a_list_sort_in_its_order(client, imported, length: int, last: str) -> None:
    imported({"list": list(range(length))})
    assert list(contents(client).values()) == [str(number) for number in range(length)]
    assert max(contents(client)) == f"/app/list/{last}"


@pytest.mark.parametrize(("old", "new"), [(10, 11), (11, 10), (11, 2), (100, 101)])
def test_list_whose_numbers_change_their_length_needs_prune(client, imported, old, new) -> None:
    imported({"list": list(range(old))})
    document = {"list": list(range(new))}
    for options in ((), ("--only-new",)):
        assert "replaced as a whole" in imported(document, *options).err
    assert imported(document, "--prune=/app/", f"--expect-deletions={old}").code == 0
    assert list(contents(client).values()) == [str(number) for number in range(new)]


def test_long_list_grows_without_prune(client, imported) -> None:
    imported({"list": list(range(11))})
    assert "1 new, 0 changed" in imported({"list": list(range(12))}).out


def test_list_item_that_was_added_by_hand_is_drift(client, imported) -> None:
    imported({"list": ["a"]})
    assert imported({"list": ["a"]}, "--dry-run", "--exit-code").code == 0
    client.put("/app/list/1", "b")
    drift = imported({"list": ["a"]}, "--dry-run", "--exit-code")
    assert drift.code == 1 and "/app/list/1" in drift.out
    assert imported({"list": ["a"]}, "--dry-run").code == 3


def test_shortened_list_outside_the_pruned_prefix_is_refused(client, kvctl) -> None:
    client.put("/b/list/1", "old")
    data = b'{"/a/key": 1, "/b/list": ["new"]}'
    assert "leave /b/list/1 behind" in kvctl("import", "--prune=/a/", "-y", stdin=data).err


def test_list_can_be_excluded_only_as_a_whole(client, imported) -> None:
    client.put("/app/users/0", "secret")
    document = {"users": ["placeholder", "b"], "other": 1}
    refused = imported(document, "--exclude=/app/users/0")
    assert refused.code == 3 and "add --exclude /app/users/\n" in refused.err
    assert imported(document, "--exclude=/app/users").code == 0
    assert contents(client) == {"/app/users/0": "secret", "/app/other": "1"}


def test_list_may_grow_next_to_keys_that_are_not_its_items(client, imported) -> None:
    for name in ("list/0", "list/5th", "list/name", "list2/9"):
        client.put(f"/app/{name}", "old")
    client.put("/app/list/9", "registered", lease=client.grant_lease(600).ID)
    assert imported({"list": ["a", "b"]}).code == 0
    assert imported({"list": ["c"]}, "--only-new").code == 0


@pytest.mark.parametrize("options", [(), ("--prune=/app/",), ("--dry-run", "--exit-code")])
@pytest.mark.parametrize(
    ("key", "stored", "document"),
    [
        ("/app/www", '{"host": "a"}', {"www": {"host": "b"}}),
        ("/app/www", '{"host": "a"}', {"www/": {"host": "b"}}),
        ("/app/db/hosts", '["a"]', {"db": {"hosts": ["a"]}}),
        ("/app/hosts", "[]", {"hosts": []}),
        ("/app", '{"ttl": 30}', {"ttl": 60}),
    ],
)
def test_json_document_is_not_split(client, imported, key, stored, document, options) -> None:
    client.put(key, stored)
    refused = imported(document, *options)
    assert refused.code == 3 and f"JSON document at {key}. " in refused.err
    assert contents(client) == {key: stored}


def test_both_remedies_for_a_json_document_work(client, imported) -> None:
    client.put("/app/www", '{"host": "a"}')
    imported([{"key": "www", "value": {"host": "b"}}])
    assert contents(client) == {"/app/www": '{"host": "b"}'}
    client.delete("/app/www")
    imported({"www": {"host": "c"}})
    assert contents(client) == {"/app/www/host": "c"}


@pytest.mark.parametrize(
    ("stored", "document"),
    [
        ('{"host": "a"}', [{"key": "www/eu", "value": {"host": "b"}}]),
        ('{"host": "a"}', {"www/eu": "b"}),
        ('{"host": "a"}', {"www": '{"host": "a"}', "www/": {"eu": "b"}}),
        ("[not JSON]", {"www": {"eu": "b"}}),
        ("true", {"www": {"eu": "b"}}),
    ],
)
def test_key_may_be_below_another_one(client, imported, stored, document) -> None:
    client.put("/app/www", stored)
    assert imported(document).code == 0
    assert contents(client).keys() == {"/app/www", "/app/www/eu"}


def test_only_a_text_file_of_one_line_loses_its_line_end(client, done, tmp_path: Path) -> None:
    stripped = {b"a\n": b"a", b"a \r\n": b"a ", b"\n": b""}
    unchanged = (b"a", b"", b"a\nb\n", b"a\n\n", b"\xff\n", b"\x00\n")
    expected = list((stripped | {content: content for content in unchanged}).items())
    for number, (content, _) in enumerate(expected):
        (tmp_path / str(number)).write_bytes(content)
    done("import", str(tmp_path), "--prefix=/app/", "--yes")
    assert [kv.value for kv in client.iterate("/")] == [value for _, value in expected]


def test_removing_only_a_line_end_needs_a_decision(client, kvctl, done, tmp_path: Path) -> None:
    client.put("/app/password", "secret\n")
    (tmp_path / "password").write_text("secret\n")
    words = ("import", str(tmp_path), "--prefix=/app/", "--yes")
    assert "only remove the final newline from /app/password" in kvctl(*words).err
    assert done(*words, "--final-newline=keep") == "0 new, 0 changed\n"
    done(*words, "--final-newline=strip")
    assert contents(client) == {"/app/password": "secret"}
    assert done(*words) == "0 new, 0 changed\n"


@pytest.mark.parametrize(("hidden", "is_refused"), [("", True), (".git", True), (".keep", False)])
def test_empty_directory_is_refused(client, kvctl, tmp_path: Path, hidden, is_refused) -> None:
    (tmp_path / "a").write_text("1")
    (tmp_path / "shared").mkdir()
    if hidden:
        (tmp_path / "shared" / hidden).touch()
    words = ("import", str(tmp_path), "--prefix=/app/", "--yes")
    assert ("shared is empty" in kvctl(*words).err) == is_refused
    assert bool(contents(client)) != is_refused
    assert kvctl(*words, "--exclude=/app/shared").code == 0


def test_oversized_file_is_refused_without_reading_it(client, kvctl, tmp_path: Path) -> None:
    with open(tmp_path / "disk.img", "wb") as file:
        file.truncate(2**40)  # sparse
    words = ("import", str(tmp_path), "--prefix=/app/", "--dry-run", "--diff")
    refused = kvctl(*words)
    assert "disk.img (1,099,511,627,776 bytes)" in refused.err and not refused.out
    (tmp_path / "disk.img").write_bytes(bytes(REQUEST_BYTES_MAX - 1000))
    assert kvctl(*words).code == 0


def test_oversized_value_is_refused_before_the_preview(client, imported) -> None:
    refused = imported({"a": "line\n" * 400_000}, "--dry-run", "--diff")
    assert "/app/a (2,000,000 bytes)" in refused.err and not refused.out


def test_diff_of_many_changed_lines_has_lines(client, imported) -> None:
    old = [f"10.0.{number // 250}.{number % 250}/32" for number in range(2000)]
    new = [line if n % 6 else line.replace("10.0.", "10.1.") for n, line in enumerate(old)]
    client.put("/app/allow", "\n".join(old))
    lines = imported({"allow": "\n".join(new)}, "--dry-run", "--diff").out.splitlines()
    assert [line[5:] for line in lines if line.startswith("    +")] == new[::6]


@pytest.fixture
def files(tmp_path: Path) -> Callable[..., list[str]]:
    """A function that saves YAML texts as 0.yaml, 1.yaml and so on, and returns their paths."""

    def save(*texts: str) -> list[str]:
        for number, text in enumerate(texts):
            (tmp_path / f"{number}.yaml").write_text(text)
        return [str(tmp_path / f"{number}.yaml") for number in range(len(texts))]

    return save


def test_several_files_share_a_prefix(client, done, files) -> None:
    client.put("/app/old", "1")
    client.put("/app/a", "1")
    paths = files("a: 1\nboth: [x]", "b: 2\nboth: [x]", "- {key: c, value: [3]}", "none: []")
    output = done("import", *paths, "--prefix=/app/", "--prune=/app/", "--yes")
    assert "3 new, 0 changed, 1 deleted" in output
    assert contents(client) == {"/app/a": "1", "/app/b": "2", "/app/both/0": "x", "/app/c": "[3]"}


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ("a: 2", "the key /app/a has a different value in "),
        ("list: [x, y]", "the list /app/list is given twice"),
        ("", "the file has no keys"),
        ("{}", "the file has no keys"),
    ],
)
def test_contradicting_or_empty_second_file_is_refused(client, kvctl, files, second, message):
    refused = kvctl("import", *files("a: 1\nlist: [x]", second), "--prefix=/app/", "--yes")
    assert f"1.yaml: {message}" in refused.err and not contents(client)


def test_excluded_keys_are_not_deleted_written_or_drift(client, imported) -> None:
    kept = dict.fromkeys(("/app/password", "/app/team/a", "/app/team/b", "/app/team/c"), "1")
    for key in (*kept, "/app/a", "/app/team2/a"):
        client.put(key, "1")
    document = {"a": 1, "password": "placeholder"}
    options = ("--prune=/app/", "--exclude=/app/team", "--exclude=/app/password")
    assert "0 changed, 1 deleted, 1 excluded" in imported(document, *options).out
    assert contents(client) == kept | {"/app/a": "1"}
    assert imported(document, *options, "--dry-run", "--exit-code").code == 0
    assert "delete 1 of 1 keys" in imported({"b": 1}, *options).err


@pytest.mark.parametrize("excluded", ["team/", "/app", "/", "", "/app//"])
def test_exclusion_that_cannot_be_meant_is_refused(client, imported, excluded: str) -> None:
    assert imported({"a": 1}, "--prune=/app/", f"--exclude={excluded}").code == 128


def test_exclusion_of_the_whole_import_is_named(client, imported) -> None:
    assert "would exclude the whole import" in imported({"a": 1}, "--exclude=/app/").err


@pytest.mark.parametrize("excluded", ["/app/team/*", "/app/a,/app/team", "/app/a /app/team"])
def test_unmatched_pattern_is_refused_if_values_would_be_lost(client, imported, excluded) -> None:
    imported({"a": 1, "team": {"b": 1}})
    before = contents(client)
    for refused in (
        imported({"a": 2}, f"--exclude={excluded}"),
        imported({"a": 1}, f"--exclude={excluded}", "--prune=/app/"),
    ):
        assert refused.code == 3 and "matches no key" in refused.err
    assert contents(client) == before
    added = imported({"new": 1}, f"--exclude={excluded}")
    assert added.code == 0 and "! the exclusion" in added.out


def test_relative_exclusion_without_a_prefix_is_refused(client, kvctl) -> None:
    client.put("/app/password", "real")
    data = b'{"/app/password": "placeholder", "/app/a": 1}'
    assert kvctl("import", "-y", "--exclude=password", stdin=data).code == 3
    assert kvctl("import", "-y", "--exclude=/app/password", stdin=data).code == 0
    assert contents(client) == {"/app/password": "real", "/app/a": "1"}


@pytest.mark.parametrize("options", [(), ("--prune=/app/",)])
@pytest.mark.parametrize("key", ["/app/x,y", "/app/x,y/z"])
def test_exclusion_that_matches_only_in_the_cluster_is_silent(client, imported, key, options):
    client.put(key, "1")
    client.put("/app/a", "1")
    result = imported({"a": 2}, "--exclude=/app/x,y", *options)
    assert result.code == 0 and "!" not in result.out


def test_export_goes_to_another_prefix(client, kvctl, done) -> None:
    for key in ("/stage/a", "/stage/b/c", "/stage-eu/a", "/prod/a", "/prod/old"):
        client.put(key, key)
    words = ("import", "--strip-prefix=/stage", "--prefix=/prod", "--prune=/prod", "--yes")
    refused = kvctl(*words, stdin=done("export", "/stage").encode())
    assert "/stage-eu/a doesn't begin with /stage/" in refused.err
    done(*words, stdin=done("export", "/stage/").encode())
    promoted = {key: value for key, value in contents(client).items() if key.startswith("/prod")}
    assert promoted == {"/prod/a": "/stage/a", "/prod/b/c": "/stage/b/c"}


def test_mapping_is_checked_at_its_keys_without_the_stripped_prefix(client, imported) -> None:
    client.put("/app/hosts", "[]")
    refused = imported({"env": {"prod": {"hosts": ["a"]}}}, "--strip-prefix=env/prod")
    assert "JSON document at /app/hosts" in refused.err


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ([], 1),
        (["missing.yaml"], 2),
        (["--no-such-option"], 2),
        (["--expect-deletions=x"], 2),
        (["--format=yaml", "--strip-prefix=other"], 3),
    ],
)
def test_only_drift_has_the_status_1(client, imported, words: list[str], status: int) -> None:
    assert imported({"a": 1}, "--dry-run", "--exit-code", *words).code == status


@pytest.mark.parametrize("option", ["--prefix", "--strip-prefix"])
def test_repeated_prefix_option_is_refused(client, kvctl, option: str) -> None:
    words = ("import", "--dry-run", "--exit-code", f"{option}=/y/")
    data = b'{"/y/a": 1, "/y/b": 1}' if option != "--prefix" else b'{"a": 1}'
    refused = kvctl(*words, f"{option}=/x/", stdin=data)
    assert refused.code == 128 and f"{option} may be given only once" in refused.err
    assert kvctl(*words, stdin=data).code == 1


def test_stripping_a_prefix_keeps_a_double_slash(client, imported) -> None:
    imported({"/s//a": 1, "/s/a": 2}, "--strip-prefix=/s/")
    assert contents(client) == {"/app//a": "1", "/app/a": "2"}


@pytest.mark.parametrize(
    ("text", "has_warning"),
    [("yes", True), ("Off", True), ("'yes'", False), ("true", False), ("none", False)],
)
def test_unquoted_yes_or_no_gets_a_warning(client, done, files, text, has_warning) -> None:
    output = done("import", *files(f"a: {text}"), "--prefix=/app/", "--yes")
    assert ("! /app/a: yes, no, on and off" in output) == has_warning
    assert contents(client) == {"/app/a": text.strip("'")}
