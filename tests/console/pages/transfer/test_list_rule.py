"""However keys are imported, copied or restored, a list ends as it is in the source, or stays as it
was. The lists, the options, the selection and another client's write are random."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.domain.byte_text import show
from kvserver.client import Delete, Put
from kvserver.client.key_ranges import prefix_end
from kvserver.tools.kvctl.applying import ApplyOptions
from tests.console.support.pages import select
from tests.console.support.previews import apply, ask, fields_of, follow, values
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

ROUNDS = 25
ITEMS_MAX = 3
SETTINGS = {f"setting{number}": "1" for number in range(12)}
"""Enough other keys that no deletion is unusual."""
Keys = dict[str, str]


def random_list(random: Random) -> list[Keys]:
    """Return items that often have the same values, and often lack a field."""
    return [
        {name: random.choice("ab") for name in random.sample("xyz", random.randint(1, 3))}
        for _ in range(random.randint(1, ITEMS_MAX))
    ]


def keys_of(items: list[Keys]) -> Keys:
    fields = ((number, *field) for number, item in enumerate(items) for field in item.items())
    return SETTINGS | {f"l/{number}/{name}": value for number, name, value in fields}


def part_of(keys: Keys, folder: str) -> Keys:
    return {key: value for key, value in keys.items() if key.startswith(folder)}


@dataclass
class Round:
    """One attempt to turn the list `old` in `folder` into `source`."""

    random: Random
    store: object
    browser: object
    folder: str
    path: Path
    source: list[Keys]
    old: list[Keys]
    confirmed: Keys | None = None
    """The keys when the user confirms the change."""

    def write(self, items: list[Keys], folder: str = "") -> int:
        """Replace a folder's keys in one revision, and return that revision."""
        folder = folder or self.folder
        keys = {folder + key: value for key, value in keys_of(items).items()}
        stored = [kv.key.decode() for kv in self.store.client.iterate(folder)]
        writes = [Put(*pair) for pair in keys.items()]
        writes += [Delete(key) for key in stored if key not in keys]
        return self.store.client.txn(then=writes).header.revision

    def keys(self) -> Keys:
        return {key.decode(): value.decode() for key, value in values(self.folder.encode()).items()}

    def maybe_interfere(self) -> bool:
        if self.random.random() < 0.3:
            key = f"l/{self.random.randrange(ITEMS_MAX)}/{self.random.choice('xyz')}"
            self.store.client.put(self.folder + key, "other")
        self.confirmed = self.keys()
        return True

    def file(self) -> Path:
        keys = keys_of(self.source)
        entries = [{"key": key, "value": value} for key, value in keys.items()]
        document = self.random.choice([SETTINGS | {"l": self.source}, keys, entries])
        self.path.with_suffix(".json").write_text(json.dumps(document))
        return self.path.with_suffix(".json")

    def directory(self) -> Path:
        for key, value in keys_of(self.source).items():
            (self.path / key).parent.mkdir(parents=True, exist_ok=True)
            (self.path / key).write_text(value)
        return self.path

    def preview(self, route: str, **fields: object):
        return ask(self.browser, route, deletes=self.random.choice(["on", "on", ""]), **fields)

    def confirm(self, page) -> None:
        self.maybe_interfere()
        if select(page, "#apply"):
            shown = fields_of(page)
            share = self.random.choice([1, 1, 0.7])
            ticked = [row for row in shown["ticked"] if self.random.random() < share]
            apply(self.browser, page, ticked=ticked)


def kvctl(one: Round, endpoint: str, path: Path) -> None:
    one.write(one.old)
    item = f"{one.folder}l/{one.random.randrange(len(one.source))}/"
    prune = f"--prune={one.folder}"
    options = [[], *[[prune]] * 5, ["--only-new"], [f"--prune={item}"]]
    options += [[prune, f"--exclude={item}"], [prune, f"--exclude={item}x"]]
    words = ("import", str(path), f"--prefix={one.folder}", *one.random.choice(options))
    one.confirmed = one.keys()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ApplyOptions, "is_confirmed", lambda *_, **__: one.maybe_interfere())
        call(f"--endpoints={endpoint}", "--command-timeout=60s", *words)


def upload(one: Round, _: str) -> None:
    one.write(one.old)
    file = SimpleUploadedFile("keys.json", one.file().read_bytes())
    one.confirm(one.preview("import_keys", file=file, prefix=one.folder))


def copy(one: Round, _: str) -> None:
    origin = one.folder[:-1] + "-source/"
    one.write(one.source, origin)
    one.write(one.old)
    one.confirm(one.preview("copy_keys", prefix=origin, target=one.folder))


def restore(one: Round, _: str) -> None:
    revision = one.write(one.source)
    one.write(one.old)
    one.confirm(one.preview("restore_keys", prefix=one.folder, revision=revision))


def undo_import(one: Round, _: str) -> None:
    one.write(one.source)
    data = json.dumps(SETTINGS | {"l": one.old, "new": 1}).encode()
    file = SimpleUploadedFile("keys.json", data)
    page = ask(one.browser, "import_keys", file=file, prefix=one.folder, deletes="on")
    result = apply(one.browser, page)
    one.maybe_interfere()
    one.confirm(follow(one.browser, result, "Undo"))


def undo_revision(one: Round, _: str) -> None:
    one.write(one.source)
    query = {"revision": one.write(one.old), "start": one.folder}
    query["end"] = show(prefix_end(one.folder.encode()))
    query["only_deleted"] = one.random.choice(["", "", "on"])
    one.maybe_interfere()
    one.confirm(one.browser.get(reverse("restore_previous", args=["one"]), query, follow=True))


ENTRANCES: dict[str, Callable[[Round, str], None]] = {
    "kvctl file": lambda one, endpoint: kvctl(one, endpoint, one.file()),
    "kvctl directory": lambda one, endpoint: kvctl(one, endpoint, one.directory()),
    "upload": upload,
    "copy": copy,
    "restore": restore,
    "undo import": undo_import,
    "undo revision": undo_revision,
}


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_list_ends_as_in_the_source_or_as_it_was(
    as_editor, server, store, prefix: bytes, tmp_path: Path, entrance: str
) -> None:
    changed_count = 0
    for seed in range(ROUNDS):
        random = Random(f"{entrance} {seed}")
        folder = f"{prefix.decode()}round{seed}/"
        source, old = random_list(random), random_list(random)
        one = Round(random, store, as_editor, folder, tmp_path / str(seed), source, old)
        ENTRANCES[entrance](one, server.client_url)
        result = one.keys()
        changed_count += result != one.confirmed
        # The undo of a revision leaves the items alone that this revision didn't change.
        items = [f"l/{number}/" for number in range(ITEMS_MAX)]
        for unit in items if entrance == "undo revision" else ["l/"]:
            allowed = [part_of(keys, unit) for keys in (keys_of(source), one.confirmed)]
            assert part_of(result, unit) in allowed, f"seed {seed}: {old} to {source}"
    assert changed_count >= ROUNDS // 5, "too few changes were let through"
