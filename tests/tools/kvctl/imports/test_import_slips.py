"""A slip in `kvctl import` changes no key of a neighbour, and the advice of its error works."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.client import Client
from tests.support.import_remedies import END, REMEDIES, START, Attempt

pytestmark = pytest.mark.integration


@pytest.fixture
def client(server) -> Iterator[Client]:
    with server.client() as client:
        client.delete("\0", "\0")
        yield client


@pytest.fixture
def imported(kvctl):
    """A function that imports a document, or a text, with options that are separated by spaces."""

    def run(document: object, options: str):
        text = document if isinstance(document, str) else json.dumps(document)
        return kvctl("import", "--yes", *options.split(), stdin=text.encode())

    return run


def put(client: Client, names: str, value: str = "1") -> None:
    for name in names.split():
        client.put(name, value)


def contents(client: Client) -> dict[str, str]:
    return {kv.key.decode(): kv.value.decode() for kv in client.iterate(b"")}


@pytest.mark.parametrize("name", REMEDIES)
def test_remedy_works(client, kvctl, tmp_path: Path, name: str) -> None:
    remedy = REMEDIES[name]

    def run(attempt: Attempt):
        if attempt.deleted_first:
            client.delete(f"/app/{attempt.deleted_first}")
        (tmp_path / attempt.name).write_bytes(attempt.data("/app/"))
        options = [("--prefix", attempt.prefix), ("--strip-prefix", attempt.stripped)]
        options += [("--prune", attempt.prefix)] if attempt.deletes else []
        options += [("--expect-deletions", "0")] if attempt.confirms else []
        words = [f"{option}={text.replace('@/', '/app/')}" for option, text in options if text]
        return kvctl("import", str(tmp_path / attempt.name), "--yes", *words)

    for key, value in remedy.before.items():
        client.put(f"/app/{key}", value)
    before = contents(client)
    refused = run(remedy.mistake)
    assert refused.code and remedy.advice in refused.err and contents(client) == before
    assert run(remedy.corrected).code == 0
    assert contents(client) == {f"/app/{key}": value for key, value in remedy.after.items()}


ROUTES = "t/http/routers/a/rule t/http/routers/b/rule t/http/routers/c/rule t/password"
FILE = {"http": {"routers": {name: {"rule": 1} for name in "abc"}}, "password": 1}


@pytest.mark.parametrize(
    ("theirs", "changes", "wrong", "right"),
    [
        ("t/tcp/routers/db/rule", {}, "t/tpc/", "t/tcp/"),
        ("t/tcp/routers/db/rule", {}, "t/tpc/routers/", "t/tcp/routers/"),
        ("t/http/routers/billing/rule", {}, "t/http/routers/biling", "t/http/routers/billing"),
        ("t/http/routers/billing/rule", {}, "t/http/router/billing", "t/http/routers/billing"),
        ("t/http/routers/pay/rule", {}, "t/routers/pay/", "t/http/routers/pay/"),
        ("t/http/routers/pay/rule", {}, "t/tcp/routers/pay/", "t/http/routers/pay/"),
        ("t/http/routers/pay/rule", {}, "t/http/routers/payments", "t/http/routers/pay/"),
        ("t/db/password", {"db": {"password": 2}}, "t/bd/", "t/db/"),
        ("t/db/secret", {"db": {"secret": 2}}, "t/secret", "t/db/secret"),
        ("t/team1/rule", {}, "t/team11/", "t/team1/"),
        ("t/team1/rule", {}, "t/team2/", "t/team1/"),
        ("t/token", {}, "t/tokn", "t/token"),
        ("", {"password": "placeholder"}, "t/pasword", "t/password"),
    ],
)
def test_mistyped_exclusion_is_refused_until_it_is_corrected_or_confirmed(
    client, imported, theirs, changes, wrong, right
) -> None:
    put(client, f"{ROUTES} {theirs}")
    before = contents(client)
    options = "--prefix=t/ --prune=t/ --exclude="
    refused = imported(FILE | changes, options + wrong)
    assert refused.code == 3 and "matches no key" in refused.err and contents(client) == before
    assert imported(FILE | changes, options + right).code == 0 and contents(client) == before
    [confirmation] = re.findall(r"--expect-deletions \d+", refused.err)
    assert imported(FILE | changes, f"{options}{wrong} {confirmation}").code == 0
    assert contents(client) != before


def test_overwriting_next_to_an_unmatched_exclusion_is_confirmed_without_prune(client, imported):
    put(client, "t/a")
    assert "--expect-deletions 0" in imported({"a": 2}, "--prefix=t/ --exclude=t/b").err
    assert imported({"a": 2}, "--prefix=t/ --exclude=t/b --expect-deletions=0").code == 0


@pytest.mark.parametrize("theirs", ["t/tcp/", "t/tcp/routers/", "t/http/routers/teamb/"])
def test_own_routes_change_while_the_excluded_team_has_no_keys(client, imported, theirs):
    put(client, ROUTES.replace("/c/", "/shop/"))
    document = {"http": {"routers": {"a": {"rule": 2}, "b": {"rule": 1}}}, "password": 1}
    result = imported(document, f"--prefix=t/ --prune=t/ --exclude={theirs}")
    assert f"! the exclusion {theirs} matches no key" in result.out
    assert "1 key stored, 1 deleted" in result.out


def test_team_changes_its_keys_while_the_next_of_a_series_has_none(client, imported) -> None:
    put(client, "t/team1/a/rule t/team1/b/rule t/team1/c/rule")
    document = {"team1": {"a": {"rule": 2}, "b": {"rule": 1}}}
    result = imported(document, "--prefix=t/ --prune=t/ --exclude=t/team2/")
    assert "1 key stored, 1 deleted" in result.out


@pytest.mark.parametrize("pruned", ["/config/prod", "/config/prod/"])
def test_rollback_does_not_touch_a_folder_that_begins_alike(client, done, imported, pruned) -> None:
    names = "/config/prod /config/prod/size /config/prod-eu/size /config/prod.bak"
    put(client, names, "old")
    data = done("export", "/config/prod")
    assert imported(data, f"--prune={pruned}").code == 0
    put(client, names, "new")
    for options in ("", "--expect-deletions=0"):
        refused = imported(data, f"--prune={pruned} {options}")
        assert refused.code == 3 and set(contents(client).values()) == {"new"}
    exclusions = " ".join(re.findall(r"--exclude \S+", refused.err))
    assert imported(data, f"--prune={pruned} {exclusions}").code == 0
    restored = [key for key, value in contents(client).items() if value == "old"]
    assert restored == ["/config/prod", "/config/prod/size"]


@pytest.mark.parametrize(("exported", "options"), [("flag-", "--prune=flag-"), ("flag", "")])
def test_export_of_a_part_of_a_name_is_imported(client, done, imported, exported, options) -> None:
    put(client, "flag-a flag-b")
    data = done("export", exported)
    put(client, "flag-a flag-b", "2")
    assert "2 keys stored" in imported(data, options).out


@pytest.mark.parametrize(
    ("document", "prefix"),
    [
        ({"/dns/shop/three": {"host": "c"}}, ""),
        ({"shop": {"three": {"host": "c", "meta": {"a": 1}}}}, "--prefix=/dns/"),
        ({"host": "c"}, "--prefix=/dns/shop/three/"),
        ({"one": '{"host": "a"}', "three": {"host": "c"}}, "--prefix=/dns/shop/"),
    ],
)
def test_new_record_is_not_split_among_documents(client, imported, document, prefix) -> None:
    put(client, "/dns/shop/one /dns/shop/eu/two", '{"host":"a"}')
    client.put("/dns/shop/", "init_dir")
    before = contents(client)
    assert "would split /dns/shop/three " in imported(document, prefix).err
    assert contents(client) == before


@pytest.mark.parametrize(
    ("settings", "document"),
    [
        ("/app/db/port", {"db": {"port": 2}, "cache": {"size": 5}}),
        ("/app/name", {"cache": {"size": 5}}),
        ("", {"name": "a", "cache": {"size": 5}}),
        ("", {"cache/size": 5}),
        ("", {"eu": {"one": '{"host": "a"}'}}),
    ],
)
def test_mapping_is_split_in_a_folder_with_a_document(client, imported, settings, document) -> None:
    put(client, settings)
    client.put("/app/features", '{"beta": true}')
    assert imported(document, "--prefix=/app/").code == 0


def test_prune_keeps_the_folders_own_key_unless_an_export_lacks_it(client, done, imported) -> None:
    put(client, "/apisix/routes/1", "{}")
    data = done("export", "/apisix/routes/")
    client.put("/apisix/routes/", "init_dir")
    options = "--prefix=/apisix/routes/ --prune=/apisix/routes/"
    assert imported([{"key": "1", "value": {}}], f"{options} --dry-run --exit-code").code == 0
    assert "- /apisix/routes/\n" in imported(data, options).out
    assert contents(client) == {"/apisix/routes/1": "{}"}


def test_prune_keeps_the_markers_of_subfolders(client, imported) -> None:
    put(client, "/apisix/routes/ /apisix/upstreams/", "init_dir")
    result = imported([{"key": "routes/1", "value": {}}], "--prefix=/apisix/ --prune=/apisix/")
    assert result.code == 0 and len(contents(client)) == 3


@pytest.mark.parametrize(
    ("documents", "record"),
    [
        ("www/x1 www/x2", {"www": {"host": "a"}}),
        ("www mail", {"api": {"x1": {"host": "a", "ttl": 60}}}),
        ("www/x1 mail/x1", {"api": {"x1": {"host": "a"}}}),
    ],
)
def test_record_is_not_split_above_or_below_documents(client, imported, documents, record) -> None:
    for name in documents.split():
        client.put(f"/skydns/com/example/{name}", '{"host": "b"}')
    assert "are JSON documents" in imported(record, "--prefix=/skydns/com/example/").err


def test_settings_join_the_only_document_of_a_nested_folder(client, imported) -> None:
    client.put("/config/app/features", "{}")
    assert imported({"name": "a"}, "--prefix=/config/app/").code == 0


OLD_LIST = "/c/routes/0/path /c/routes/0/public /c/routes/1/path"


@pytest.mark.parametrize(
    ("options", "refusal"),
    [
        ("", "leave /c/routes/0/public, /c/routes/1/path behind"),
        ("--prune=/c/ --exclude=/c/routes/0/public", "add --exclude /c/routes/\n"),
    ],
)
def test_export_does_not_mix_two_lists(client, done, imported, options, refusal) -> None:
    put(client, OLD_LIST)
    client.put("/src/routes/0/path", "/admin")
    before = contents(client)
    refused = imported(done("export", "/src/"), f"--strip-prefix=/src/ --prefix=/c/ {options}")
    assert refusal in refused.err and contents(client) == before


def test_item_with_another_number_of_digits_is_the_same_item(client, imported) -> None:
    put(client, "/c/l/00 /c/l/01")
    entries = [{"key": f"l/{number}", "value": 2} for number in range(2)]
    assert "leave /c/l/00, /c/l/01 behind" in imported(entries, "--prefix=/c/").err


@pytest.mark.parametrize(
    ("names", "options"),
    [
        ("routes/1/path", "--prefix=/c/"),  # only the cluster has an item 0
        ("routes/01/path", "--prefix=/c/"),
        ("routes/0/path routes/0/public", "--prefix=/c/"),  # a shorter list
        ("path", "--prefix=/c/routes/0/"),
    ],
)
def test_part_of_a_numbered_folder_is_imported_only_when_confirmed(
    client, imported, names, options
) -> None:
    put(client, OLD_LIST)
    before = contents(client)
    entries = [{"key": name, "value": 2} for name in names.split()]
    assert "looks like a list" in imported(entries, options).err and contents(client) == before
    assert imported(entries, f"{options} --expect-deletions=0").code == 0
    assert contents(client).keys() >= before.keys() and "2" in contents(client).values()


@pytest.mark.parametrize("name", ["users/42/mail", "10/0/0/7", "mixed/1/name", "mixed/title"])
def test_numbered_keys_outside_a_list_are_set(client, imported, name) -> None:
    put(client, "/c/users/1/name /c/users/42/name /c/10/0/0/5 /c/mixed/0/name /c/mixed/title")
    assert imported([{"key": name, "value": 2}], "--prefix=/c/").code == 0


def test_key_with_a_lease_does_not_pass_to_another_item(client, imported) -> None:
    put(client, "/c/routes/0/path /c/routes/1/path /c/a /c/b")
    client.put("/c/routes/0/public", "true", lease=client.grant_lease(600).ID)
    document = {"routes": [{"path": "/admin"}], "a": 1, "b": 1}
    assert "leave /c/routes/0/public behind" in imported(document, "--prefix=/c/ --prune=/c/").err


@pytest.mark.parametrize("exported", ["/users/", "/users/0/"])
def test_export_of_records_keeps_a_later_record(client, done, imported, exported) -> None:
    put(client, "/users/0/name /users/0/mail /users/1/name")
    data = done("export", exported)
    put(client, "/users/2/name")
    expected = contents(client)
    assert imported(data, "").code == 0  # it changes nothing
    client.put("/users/0/name", "wrong")
    assert imported(data, "--expect-deletions=0").code == 0 and contents(client) == expected


def test_only_new_adds_a_key_to_an_item_only_if_the_rest_is_equal(client, imported) -> None:
    put(client, "/c/l/0/path /c/l/1/path")
    document = {"name": 1, "l": [{"path": 2, "public": 1}, {"path": 1}]}
    options = "--prefix=/c/ --only-new"
    assert "add --exclude /c/l/\n" in imported(document, options).err
    assert "1 key stored" in imported(document, f"{options} --exclude=/c/l/").out
    client.put("/c/l/0/path", "2")
    assert "1 key stored" in imported(document, options).out


def test_short_lists_do_not_divide_a_transaction(client, imported) -> None:
    for value in (1, 2):
        revision = client.revision()
        assert imported({f"l{n}": [value] for n in range(128)}, "--prefix=/c/").code == 0
        assert client.revision() == revision + 1


def test_list_of_several_transactions_is_written(client, imported) -> None:
    for value in (1, 2):
        assert "300 keys stored" in imported({"l": [value] * 300}, "--prefix=/c/").out


@pytest.mark.parametrize("stored", ["/app/flags", "/app/name /app/db/options"])
def test_mapping_that_is_unlike_the_only_document_is_split(client, imported, stored) -> None:
    put(client, stored)
    client.put(stored.split()[-1], '{"beta": true}')
    assert imported({"db": {"pool": {"size": 5}}}, "--prefix=/app/").code == 0


def test_export_without_comments_does_not_repeat_its_folder(client, imported) -> None:
    entries = [{"key": "traefik/a", "value": 1}]
    assert "already a full name" in imported(entries, "--prefix=/traefik/").err
    assert imported(entries, "--prefix=/traefik/ --strip-prefix=traefik/").code == 0
    assert contents(client) == {"/traefik/a": "1"}


TEAM = "--prefix=t/ --prune=t/r/shop --prune=t/s/shop/"
TEAM_FILE = {"r": {"shop": {"rule": 1, "tls": 1}}, "s": {"shop": {"servers": [{"url": 1}]}}}


def test_several_folders_are_pruned_in_one_transaction(client, imported) -> None:
    imported(TEAM_FILE, TEAM)
    put(client, "t/r/billing/rule t/r/shop2/rule")
    before = contents(client)
    put(client, "t/r/shop/old t/s/shop/servers/1/url")
    revision = client.revision()
    assert imported(TEAM_FILE, TEAM).code == 0
    assert (contents(client), client.revision()) == (before, revision + 1)


@pytest.mark.parametrize(
    ("option", "advice"), [("--prune=r/", "must be inside"), ("--prune=t/r/", "remove one of them")]
)
def test_pruned_folders_must_be_separate_and_inside_the_prefix(client, imported, option, advice):
    assert advice in imported(TEAM_FILE, f"{TEAM} {option}").err and not contents(client)


def test_each_pruned_folder_has_its_own_guards(client, imported) -> None:
    imported(TEAM_FILE, TEAM)
    put(client, "t/s/shop/a t/s/shop/b t/r/shop/a")
    assert "no key under t/s/shop/" in imported({"r": TEAM_FILE["r"]}, TEAM).err
    refused = imported(TEAM_FILE, TEAM)
    assert "2 of 3 keys under t/s/shop/" in refused.err and "--expect-deletions 3" in refused.err
    assert "but you expect 2" in imported(TEAM_FILE, f"{TEAM} --expect-deletions=2").err
    assert "3 deleted" in imported(TEAM_FILE, f"{TEAM} --expect-deletions=3").out


@pytest.mark.parametrize("has_comments", [True, False])
@pytest.mark.parametrize(
    ("source", "target"), [("/cfg/prod/", "/cfg/test/"), ("/prod/", "/test/"), ("prod/", "test/")]
)
def test_edited_export_follows_the_rule_for_names(
    client, done, imported, source, target, has_comments
) -> None:
    client.put(f"{source}db/host", "old")
    text = done("export", source, "--format=yaml")
    if not has_comments:
        text = text.replace(START, "").replace(END, "")
    client.put(f"{source}db/host", "new")
    assert "already a full name" in imported(text, f"--format=yaml --prefix={target}").err
    assert imported(text, f"--format=yaml --prefix={source} --prune={source}").code == 0
    assert imported(text.replace(source, ""), f"--format=yaml --prefix={target}").code == 0
    assert contents(client) == {f"{source}db/host": "old", f"{target}db/host": "old"}


def test_entries_that_may_have_full_names_get_a_warning(client, imported) -> None:
    result = imported([{"key": "/com/www", "value": 1}], "--prefix=/skydns")
    assert "! /com/www is stored as /skydns/com/www" in result.out and result.code == 0
    assert "!" not in imported([{"key": "com/www", "value": 1}], "--prefix=/skydns").out


def test_key_is_added_by_copying_the_first_line_of_an_export(client, done, imported) -> None:
    put(client, "/app/a /app/b")
    data = done("export", "/app/")
    copy = data.splitlines(keepends=True)[0].replace("/app/a", "/app/new")
    assert "1 key stored" in imported(copy + data, "--prune=/app/").out


def test_split_value_with_a_template_gets_one_warning(client, imported) -> None:
    rule = 'Host(`{{ env "ZONE" }}`)'
    result = imported({"a": rule, "b": rule}, "--prefix=t/")
    assert result.out.count("!") == 1 and "! t/a and 1 more: a template" in result.out
    assert "!" not in imported([{"key": "c", "value": rule}], "--prefix=t/").out
    assert contents(client) == dict.fromkeys(("t/a", "t/b", "t/c"), rule)


@pytest.mark.parametrize(("documents", "is_refused"), [("/dns/one /dns/two", True), ("", False)])
def test_locks_count_neither_as_settings_nor_as_documents(
    client, imported, documents: str, is_refused: bool
) -> None:
    put(client, documents, '{"host":"a"}')
    for holder in "12":
        client.put(f"/dns/deploy-lock/{holder}", "", lease=client.grant_lease(600).ID)
    result = imported({"api": {"host": "b"}}, "--prefix=/dns/")
    assert ("would split /dns/api " in result.err) == bool(result.code) == is_refused


def test_mapping_is_split_next_to_a_folder_of_json_files(client, imported) -> None:
    put(client, "/config/prod/payments.json /config/prod/search.json", '{"host":"a"}')
    assert imported({"db": {"host": "b"}}, "--prefix=/config/staging/").code == 0


def test_import_needs_permission_for_only_its_item_and_names_what_is_denied(
    client, done, imported
) -> None:
    put(client, "/users/0/name /users/1/name")
    for user in ("root", "zero"):
        done("user", "add", f"{user}:password")
    done("role", "add", "zero")
    done("role", "grant-permission", "zero", "--prefix", "readwrite", "/users/0/")
    done("user", "grant-role", "zero", "zero")
    done("auth", "enable")
    login = "--user=zero:password"
    try:
        assert "1 key stored" in imported({"/users/0/name": 2}, login).out
        assert "leave /users/0/name behind" in imported({"/users/0/mail": 2}, login).err
        denied = imported({"/users/0/name": 3, "/users/1/name": 3}, login)
        assert "can't read /users/1/name: etcdserver: permission denied" in denied.err
        assert "can't read /users/:" in imported({"/users/0/a": 3}, f"{login} --prune=/users/").err
    finally:
        done("auth", "disable", "--user=root:password")
