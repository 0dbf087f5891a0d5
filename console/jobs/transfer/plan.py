"""Stores a plan: the writes of a change to many keys, such as an import or a move.

The job must write exactly what the user saw in the preview, and Undo must know what the job wrote.
So all three use the same plan. It has one row for each key, with the planned write, whether the
user has selected it, and whether it has been sent. A row can have cautions: reasons not to select
it by default, for example that the key has changed.

Each plan is an SQLite file that only the console can read, so no value enters the console's
database. The file is named after the plan's token, a random ID. It is kept for an hour, or for a
day if the plan has been applied. So plans outlive an upgrade: a change to `SCHEMA` or to
`PlanFacts` needs a new format and a conversion (plan_upgrade.py)."""

from __future__ import annotations

import json
import secrets
import sqlite3
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any

from django.conf import settings
from django.utils.text import capfirst
from django.utils.timezone import now

from console.domain.byte_text import parse, show
from console.domain.disk_space import PlanSpace
from console.domain.transfer.differences import WITH_LEASE, BadPlan, Caution, Difference
from console.jobs.transfer.plan_upgrade import FORMAT, upgrade
from console.models import Job
from kvserver.admin.batches import Change, batched_by_folder
from kvserver.admin.imports.lists import ListGuard, mixed_units
from kvserver.admin.imports.plan import Verdict
from kvserver.admin.secrets.secret_masks import labelled

PREVIEW_SECONDS = 3600
APPLIED_SECONDS = 24 * 3600
PREVIEWS_MAX = 20
"""The number of previews that are kept for one account."""
KEYS_MAX = 1_000_000
BYTES_MAX = 2**30
NO_SPACE = (
    "the console's disk has too little free space for a preview of this size. Free up disk space. "
    "Unused previews are deleted after an hour"
)

# Only the small table `rows` is ever updated, because SQLite copies every page that it updates to a
# journal. Otherwise, selecting all rows could need as much disk space again as the whole plan. The
# values have their own table, so that filtering and sorting by key doesn't read them.
SCHEMA = f"""
PRAGMA user_version = {FORMAT};
CREATE TABLE plan (facts TEXT, included INT, is_applied INT);
CREATE TABLE rows (
    number INTEGER PRIMARY KEY, kind TEXT, cautions INT, is_selected INT,
    before INT DEFAULT 0, is_written INT DEFAULT 0
);
CREATE TABLE row_keys (
    number INTEGER PRIMARY KEY, name TEXT, origin BLOB, origin_base INT, origin_lease INT,
    key BLOB, base INT, lease INT, keeps_lease INT
);
CREATE TABLE row_values (number INTEGER PRIMARY KEY, origin_value BLOB, value BLOB);
"""
ROWS = "rows JOIN row_keys USING (number)"
HAS_UNACCEPTED_CAUTION = "(cautions & ~(SELECT included FROM plan) != 0)"
"""An SQL condition: the row has a `Caution` that the user hasn't accepted with `Plan.include`."""
MATCHES_FILTER = (
    "instr(name, :text) AND :kind IN ('', kind) AND (cautions & :caution OR NOT :caution)"
)


class Expired(Exception):
    """The file of a plan no longer exists."""


@dataclass(slots=True)
class PlanFacts:
    """The description of a plan. `kind` is a `Job.Kind`. `comparison` names the function in
    comparisons.py that computes the plan, and `arguments` are passed to that function. etcd keys
    are stored as escaped text (domain/byte_text.py)."""

    kind: str
    title: str
    comparison: str
    arguments: dict[str, Any]
    folder: str = ""
    """The folder that the user returns to."""
    source: str | None = None
    """The folder that the plan moves or deletes, if any."""
    form_url: str = ""
    notes: list[str] = field(default_factory=list)
    resumes: str = ""
    """If this plan resumes an earlier job, the token of the original plan."""
    connection: int = 0
    cluster_id: int = 0
    same: int = 0
    """The number of keys that need no change."""
    listed_at: int = 0
    """For a plan that deletes a whole range, the revision at which the range was listed; otherwise
    0. Such a plan has one row for every key of the range, in key order."""
    is_split: bool = False
    """Whether several transactions may be used, because a single one was too large."""
    is_ready: bool = False
    """Whether the comparison has finished, and the plan has its rows."""
    objection: str = ""
    """Why the rows have the caution UNUSUAL."""
    lists: dict[str, int] = field(default_factory=dict)
    """The lists and items that change as a whole, with the revisions for their `ListGuard`."""


@dataclass(frozen=True, slots=True)
class Filter:
    """Selects rows by a `text` in their names, by their `kind`, and by a `caution`. An empty field
    matches every row."""

    text: str = ""
    kind: str = ""
    caution: int = 0

    def __bool__(self) -> bool:
        return bool(self.text or self.kind or self.caution)

    @property
    def parameters(self) -> dict[str, Any]:
        return asdict(self) | {"text": self.text.casefold()}


@dataclass(frozen=True, slots=True)
class Row:
    """One difference of a plan, and the state of its write.

    `before` is the cluster's revision shortly before the write was sent, or 0 if the row has
    certainly not been written. `is_written` says whether the cluster has confirmed the write."""

    number: int
    difference: Difference
    is_selected: bool
    before: int
    is_written: bool

    @property
    def key(self) -> bytes:
        return self.difference.key

    @property
    def kind(self) -> str:
        return self.difference.kind

    @property
    def size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.difference.changes)


@dataclass(frozen=True, slots=True)
class _Outline:
    """A row without its value, so that all rows of a plan fit into memory."""

    number: int
    key: bytes
    kind: str
    size_bytes: int


def directory() -> Path:
    return Path(settings.CONSOLE_DIR) / "plans"


def path_of(token: str) -> Path:
    return directory() / f"{token}.plan"


def remove_old_plans(owner: int = 0) -> None:
    """Delete expired plans, and make room for another preview of the account `owner`."""
    files = []
    for path in directory().glob("*"):
        with suppress(FileNotFoundError):
            files.append((time.time() - path.stat().st_mtime, path))
    if not files:
        return
    jobs = Job.objects.filter(started_at__gt=now() - timedelta(seconds=APPLIED_SECONDS))
    applied = set(jobs.filter(lane=Job.Lane.KEYS).values_list("result__plan", flat=True))
    own_previews = 0
    for age, path in sorted(files):
        if path.stem not in applied:
            is_own = path.name.startswith(f"{owner}-")
            if is_own:
                own_previews += 1
            if age > PREVIEW_SECONDS or (is_own and own_previews >= PREVIEWS_MAX):
                path.unlink(missing_ok=True)


def create_plan(owner: int, facts: PlanFacts) -> str:
    """Create an empty plan for an account, and return its token."""
    directory().mkdir(mode=0o700, parents=True, exist_ok=True)
    remove_old_plans(owner)
    token = f"{owner}-{secrets.token_hex(12)}"
    path = path_of(token)
    path.touch(mode=0o600)
    with closing(sqlite3.connect(path)) as database, database:
        database.executescript(SCHEMA)
        database.execute("INSERT INTO plan VALUES (?, 0, 0)", [json.dumps(asdict(facts))])
    return token


@contextmanager
def open_plan(token: str) -> Iterator[Plan]:
    """Open a plan for the calling thread. Raises `Expired` if its file has been deleted, and
    `BadPlan` if another release has written it and it can't be converted."""
    path = path_of(token).absolute()
    try:
        database = sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True, timeout=30)
    except sqlite3.OperationalError:
        raise Expired from None
    with closing(database):
        upgrade(database, path)
        yield Plan(path, database)


class Plan:
    """An open plan. Its selection can't be changed once it is applied."""

    def __init__(self, path: Path, database: sqlite3.Connection) -> None:
        self._path = path
        self._database = database
        self.token = path.stem
        self.source_path = path.with_suffix(".source")
        """The file with the keys to import or copy, until they have been compared."""
        self.facts = PlanFacts(**json.loads(self._value("SELECT facts FROM plan")))

    def _value(self, query: str, parameters: Any = ()) -> Any:
        return self._database.execute(query, parameters).fetchall()[0][0]

    def discard(self) -> None:
        self.source_path.unlink(missing_ok=True)
        self._path.unlink(missing_ok=True)

    def _space(self) -> PlanSpace:
        return PlanSpace(self._path.parent, is_deletion=self.facts.kind == Job.Kind.DELETE)

    def write_source(self, chunks: Iterable[bytes]) -> None:
        """Store the keys to import or copy. Raises `BadPlan` if they are too large."""
        space = self._space()
        self.source_path.touch(mode=0o600)
        with self.source_path.open("wb") as file:
            for chunk in chunks:
                if not space.take(len(chunk)):
                    raise BadPlan(NO_SPACE)
                file.write(chunk)
                if file.tell() > BYTES_MAX:
                    raise BadPlan(f"the data exceeds {BYTES_MAX >> 30} GiB: choose a longer prefix")

    def fill(self, differences: Iterable[Difference | None]) -> None:
        """Store the result of a comparison, in which None is a key that needs no change. Nothing
        is stored if the comparison fails. Raises `BadPlan` if the result is too large."""
        space = self._space()
        self.facts.same = 0
        with self._database:
            for count, found in enumerate(differences):
                if found and not space.take(sum(change.size_bytes for change in found.changes)):
                    raise BadPlan(NO_SPACE)
                if count >= KEYS_MAX or space.used_bytes > BYTES_MAX:
                    limits = f"{KEYS_MAX:,} keys or {BYTES_MAX >> 30} GiB"
                    raise BadPlan(f"the change involves more than {limits}: choose a longer prefix")
                if found:
                    self._insert(found)
                else:
                    self.facts.same += 1
            self._database.execute(f"UPDATE rows SET is_selected = NOT {HAS_UNACCEPTED_CAUTION}")
            self.facts.is_ready = True
            self._database.execute("UPDATE plan SET facts = ?", [json.dumps(asdict(self.facts))])
        self.source_path.unlink(missing_ok=True)

    def _insert(self, found: Difference) -> None:
        change = found.change
        origin = found.origin
        origin_columns: tuple[object, ...] = (None, None, None)
        if origin:
            origin_columns = (origin.key, origin.base, origin.lease)
        inserted = self._database.execute(
            "INSERT INTO rows VALUES (NULL, ?, ?, 0, 0, 0)", (found.kind, int(found.cautions))
        )
        self._database.execute(
            "INSERT INTO row_keys VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                inserted.lastrowid,
                "\n".join(show(write.key) for write in found.changes).casefold(),
                *origin_columns,
                change.key,
                change.base,
                change.lease,
                change.keeps_lease,
            ),
        )
        self._database.execute(
            "INSERT INTO row_values VALUES (?, ?, ?)",
            (inserted.lastrowid, origin.value if origin else None, change.value),
        )

    def record_verdict(self, verdict: Verdict, compared_at: int) -> None:
        """Store the verdict on a change. A comparison calls this during `fill`, after its last
        row. Raises `BadPlan` if the change is refused."""
        if verdict.refusals:
            raise BadPlan(verdict.refusals[0])
        if verdict.objections:
            self.facts.objection = " ".join(f"{capfirst(text)}." for text in verdict.objections)
            self._database.execute("UPDATE rows SET cautions = cautions | ?", [Caution.UNUSUAL])
        self.facts.notes += [f"Warning: {warning}." for warning in verdict.warnings]
        self.facts.lists = dict.fromkeys(map(show, verdict.units), compared_at)

    def list_guard(self) -> ListGuard:
        return ListGuard({parse(unit): revision for unit, revision in self.facts.lists.items()})

    @property
    def is_held_back(self) -> bool:
        """Whether the plan has an objection that the user hasn't overruled with `include`."""
        query = "SELECT EXISTS (SELECT * FROM rows, plan WHERE cautions & ~included & ?)"
        return bool(self._value(query, [Caution.UNUSUAL]))

    def partly_selected_list(self) -> bytes:
        """Return a list or item that the selection would change only in part, or b""."""
        query = f"SELECT key, origin FROM {ROWS} WHERE is_selected = ? AND NOT cautions & ?"
        changed, left = (
            self._database.execute(query, [is_selected, WITH_LEASE]).fetchall()
            for is_selected in (True, False)
        )
        keys = (filter(None, chain.from_iterable(rows)) for rows in (changed, left))
        return min(mixed_units(self.list_guard().unit_of, *keys), default=b"")

    def _source_name(self, key: bytes) -> bytes:
        """Return the name that a copied or imported key has in its source."""
        arguments = self.facts.arguments
        source = arguments.get("source_prefix") or arguments.get("stripped", "")
        return parse(source) + key.removeprefix(parse(arguments.get("prefix", "")))

    def _rows(self, condition: str, parameters: Any = ()) -> Iterator[Row]:
        """Yield the rows that match the SQL `condition`. Each row is read with a separate query, so
        that the plan's file isn't locked while the caller processes a row."""
        query = f"SELECT number FROM {ROWS} WHERE {condition}"
        row_query = f"SELECT * FROM {ROWS} JOIN row_values USING (number) WHERE number = ?"
        for wanted in self._database.execute(query, parameters).fetchall():
            [row] = self._database.execute(row_query, wanted).fetchall()
            number, _, cautions, is_selected, before, is_written, _, *write_columns = row
            origin, origin_base, origin_lease, *change_columns = write_columns
            key, base, lease, keeps_lease, origin_value, value = change_columns
            if origin_value:
                origin_value = labelled(origin, origin_value)
            if value:  # a secret stays masked under its new name
                value = labelled(origin or self._source_name(key), labelled(key, value))
            found = Difference(
                Change(key, base, value, lease, bool(keeps_lease)),
                Caution(cautions),
                Change(origin, origin_base, origin_value, origin_lease) if origin else None,
            )
            yield Row(number, found, bool(is_selected), before, bool(is_written))

    def listed(self, shown: Filter, start: int, count: int) -> list[Row]:
        """Return one page of the rows that match `shown`. Deletions come first, and rows with an
        unaccepted caution come last."""
        order = (
            f"ORDER BY {HAS_UNACCEPTED_CAUTION}, kind != 'delete', key "
            f"LIMIT {count:d} OFFSET {start:d}"
        )
        return list(self._rows(f"{MATCHES_FILTER} {order}", shown.parameters))

    def row(self, number: int) -> Row | None:
        return next(self._rows("number = ?", [number]), None)

    def counts(self, shown: Filter | None = None, *, only_selected: bool = False) -> dict[str, int]:
        """The number of rows by kind."""
        condition = f"{MATCHES_FILTER} AND is_selected" if only_selected else MATCHES_FILTER
        query = f"SELECT kind, count(*) FROM {ROWS} WHERE {condition} GROUP BY kind"
        return dict(self._database.execute(query, (shown or Filter()).parameters).fetchall())

    def selected(self) -> Iterator[Row]:
        """Yield the selected rows. Deletions come last, so that a job that stops early has deleted
        as few keys as possible."""
        return self._rows("is_selected ORDER BY kind = 'delete', number")

    def selected_by_folder(self) -> Iterator[list[Row]]:
        """Yield the selected rows of a plan without moves, in batches that keep folders whole."""
        query = (
            f"SELECT number, key, kind, ifnull(length(value), 0) FROM {ROWS} "
            "JOIN row_values USING (number) WHERE is_selected ORDER BY kind = 'delete', number"
        )
        outlines = [
            _Outline(number, key, kind, Change(key, 0, None).size_bytes + value_bytes)
            for number, key, kind, value_bytes in self._database.execute(query)
        ]
        # The comparison of a list's folder takes the place of one row. No row has the number 0.
        unit_of = self.list_guard().unit_of
        folders = {unit_of(outline.key) for outline in outlines} - {b""}
        outlines += [_Outline(0, folder, "delete", 4 * len(folder)) for folder in sorted(folders)]
        for batch in batched_by_folder(outlines):
            if rows := [row for one in batch for row in self._rows("number = ?", [one.number])]:
                yield rows

    def selected_keys(self) -> Iterator[bytes]:
        """Yield the keys that the selected rows write or delete, without reading their values."""
        query = f"SELECT key, origin FROM {ROWS} WHERE is_selected ORDER BY number"
        for keys in self._database.execute(query).fetchall():
            yield from filter(None, keys)

    def unwritten(self) -> Iterator[Row]:
        return self._rows("is_selected AND NOT is_written")

    def sent(self) -> Iterator[Row]:
        """The rows that were written, or may have been. The last transaction comes first."""
        return self._rows("before ORDER BY before DESC, number")

    def mark(self, rows: Sequence[Row], before: int, *, is_written: bool = False) -> None:
        """Record the state of the write of `rows`. `Row` explains `before` and `is_written`."""
        with self._database:
            self._database.executemany(
                "UPDATE rows SET before = ?, is_written = ? WHERE number = ?",
                [(before, is_written, row.number) for row in rows],
            )

    @property
    def is_applied(self) -> bool:
        return bool(self._value("SELECT is_applied FROM plan"))

    def _select(self, value: str, condition: str, parameters: Any = ()) -> None:
        is_open = "NOT (SELECT is_applied FROM plan)"
        matches = f"number IN (SELECT number FROM {ROWS} WHERE {condition})"
        query = f"UPDATE rows SET is_selected = {value} WHERE {matches} AND {is_open}"
        self._database.execute(query, parameters)

    def _tick(self, page: Sequence[int], ticked: Sequence[int]) -> None:
        self._select(f"number IN ({_sql_list(ticked)})", f"number IN ({_sql_list(page)})")

    def tick(self, page: Sequence[int], ticked: Sequence[int]) -> None:
        """Of the rows with the numbers in `page`, select exactly those in `ticked`."""
        with self._database:
            self._tick(page, ticked)

    def select(self, shown: Filter, how: str) -> None:
        """Change the selection of the rows that match `shown`.

        `how` is "all" to select them, "none" to deselect them, or "only" to select them and
        deselect all other rows. A row with a caution is added only if the user has accepted that
        caution (see `include`), or filters by it."""
        allowed_cautions = "(:caution | (SELECT included FROM plan))"
        has_other_caution = f"cautions & ~{allowed_cautions}"
        is_wanted = f"(is_selected OR NOT {has_other_caution})"
        with self._database:
            self._select("0" if how == "none" else is_wanted, MATCHES_FILTER, shown.parameters)
            if how == "only":
                self._select("0", f"NOT ({MATCHES_FILTER})", shown.parameters)

    def include(self, cautions: int, *, is_included: bool = True) -> None:
        """Accept `cautions`, a set of `Caution` flags, and select the rows that have them, unless a
        row has another unaccepted caution. With `is_included=False`, withdraw the acceptance and
        deselect the rows that have these cautions."""
        with self._database:
            operator = "|" if is_included else "& ~"
            self._database.execute(f"UPDATE plan SET included = included {operator} ?", [cautions])
            value = f"is_selected OR NOT {HAS_UNACCEPTED_CAUTION}" if is_included else "0"
            self._select(value, "cautions & ?", [cautions])

    def ticked(self, page: Sequence[int]) -> list[int]:
        """The numbers of the selected rows of a page."""
        query = f"SELECT number FROM rows WHERE is_selected AND number IN ({_sql_list(page)})"
        return [number for (number,) in self._database.execute(query)]

    def digest(self, page: Sequence[int]) -> str:
        """Return a hash of the selected rows whose numbers aren't in `page`. The preview's form
        posts this hash, so that `applying` can detect that the selection on other pages has
        changed."""
        query = f"SELECT number FROM rows WHERE is_selected AND number NOT IN ({_sql_list(page)})"
        numbers = self._value(f"SELECT group_concat(number) FROM ({query})") or ""
        return sha256(numbers.encode()).hexdigest()[:24]

    @contextmanager
    def applying(self, page: Sequence[int], ticked: Sequence[int], digest: str) -> Iterator[bool]:
        """Save the selection of the displayed page, and mark the plan as applied.

        `page` has the numbers of the displayed rows, and `ticked` has the numbers that the user
        selected. Yields whether the plan was marked. It isn't marked if it was applied before, or
        if the selection on the other pages no longer matches `digest`. Other requests that change
        the plan wait until the `with` block ends."""
        with self._database:
            self._tick(page, ticked)
            is_accepted = not self.is_applied and self.digest(page) == digest
            if is_accepted:
                self._database.execute("UPDATE plan SET is_applied = 1")
            yield is_accepted


def _sql_list(numbers: Sequence[int]) -> str:
    return ",".join(f"{number:d}" for number in numbers)
