"""`kvctl import`, which stores the keys of files or directories in the cluster."""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import click

from kvserver.admin.batches import Change, Leased, request_bytes, transactions
from kvserver.admin.imports.cluster_keys import ClusterKeys, Unreadable
from kvserver.admin.imports.key_files import FORMATS, Item, format_of_file, read_items
from kvserver.admin.imports.lists import ListGuard
from kvserver.admin.imports.naming import as_folder
from kvserver.admin.imports.plan import Missing, Row, Verdict, plan_import, syntax_warning
from kvserver.admin.imports.scope import ImportScope
from kvserver.client import Denied, Get
from kvserver.client.key_ranges import KeyRange
from kvserver.limits import REQUEST_BYTES_MAX
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.tools.cli.arguments import (
    EXIT_BAD_INPUT,
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.applying import (
    STANDARD_INPUT,
    ApplyOptions,
    apply_options,
    input_errors,
    opened,
    repeated_command,
    source_name,
)
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.guarded_writes import write_if_unmodified
from kvserver.tools.kvctl.history.value_text import SHOW_SECRETS_OPTION, changed_lines, size_text
from kvserver.tools.kvctl.imports.directory import LIMIT_ADVICE, Directory, without_line_end
from kvserver.tools.kvctl.ranges import (
    LEASED_OPTION,
    all_keys,
    missing_permission,
    read_all,
    read_keys,
    require_writable,
    restoring_changes,
)

SIGNS = {"create": "+", "change": "~", "delete": "-"}


def _only_once(_: click.Context, option: click.Parameter, values: Sequence[str]) -> str | None:
    """Refuse a repeated option, of which click would keep only the last value."""
    if len(values) > 1:
        bad_arguments(f"{option.opts[0]} may be given only once; run one import for each prefix")
    return values[0] if values else None


@ctl_command(
    "import",
    arguments="[<file>|<directory>]...",
    help="Store the keys of files, directories or standard input, after a preview. A JSON or YAML "
    "mapping is split into one key for each value. A list of entries, such as an export, has one "
    "key for each entry. Other keys stay as they are, unless you add --prune.",
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(("json", *FORMATS)),
    help="the file format (default: from the file name)",
)
@click.option(
    "--prefix",
    metavar="PREFIX",
    multiple=True,
    callback=_only_once,
    help="put the keys under this prefix",
)
@click.option(
    "--strip-prefix",
    metavar="PREFIX",
    multiple=True,
    callback=_only_once,
    help="first remove this prefix from the files' keys",
)
@click.option(
    "--prune",
    metavar="PREFIX",
    multiple=True,
    help="delete the other keys under this prefix, except keys with a lease; repeatable",
)
@click.option(
    "--exclude",
    metavar="PREFIX",
    multiple=True,
    help="don't write, delete or compare this key of the cluster and the keys under it; repeatable",
)
@click.option(
    "--final-newline",
    type=click.Choice(("keep", "strip")),
    help="what happens to the line end of a one-line file in a directory (default: strip it, but "
    "refuse a change that does nothing else)",
)
@LEASED_OPTION
@Switch.option("--only-new", help="store only the keys that don't exist, and change no other key")
@Switch.option("--diff", help="show how the values change, with secrets masked")
@SHOW_SECRETS_OPTION
@apply_options(
    "the exact number of deleted keys, which may be 0, to confirm an import that looks like a "
    "mistake, such as one that deletes more than half of a folder"
)
def import_keys(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    file_format: str | None,
    prefix: str | None,
    strip_prefix: str | None,
    prune: tuple[str, ...],
    exclude: tuple[str, ...],
    final_newline: str | None,
    leased: Leased,
    only_new: bool,
    diff: bool,
    show_secrets: bool,
    apply: ApplyOptions,
) -> None:
    names = list(dict.fromkeys(arguments)) or [STANDARD_INPUT]
    apply.check(reads_standard_input=STANDARD_INPUT in names)
    if only_new and prune:
        bad_arguments("--only-new changes no existing key, so it can't be combined with --prune")
    scope = _scope_of(prefix, prune, strip_prefix, exclude, only_new=only_new)
    bytes_max = settings.max_request_bytes or REQUEST_BYTES_MAX
    connection = Connection(settings)
    keeps_line_ends = final_newline == "keep"
    sources = (
        (source_name(name), _items_of(name, file_format, scope, bytes_max, keeps_line_ends))
        for name in names
    )
    cluster = _cluster_keys(connection)
    with input_errors():
        try:
            plan = _Plan(plan_import(sources, scope, cluster, apply.expect_deletions))
        except Unreadable as error:
            raise CommandFailed(f"{one_line(str(error))}. Nothing was changed") from None
    if not final_newline:
        plan.check_line_ends()
    changes = restoring_changes(connection, plan.writes, leased) + plan.deletions
    _require_fitting(changes, bytes_max)

    is_listed = names != [STANDARD_INPUT] or apply.dry_run or diff or bool(prune)
    lines = _preview(
        changes, plan.old_values, is_listed=is_listed, has_diff=diff, show_secrets=show_secrets
    )
    write_lines(lines)
    for warning in plan.verdict.warnings:
        _warn(warning)
    counts = Counter(change.kind for change in changes)
    deleted = f", {counts['delete']} deleted" if prune else ""
    excluded = f", {scope.excluded_count} excluded" if scope.excluded_count else ""
    print(f"{counts['create']} new, {counts['change']} changed{deleted}{excluded}")
    problems = _problems(plan.verdict, counts["delete"])
    if apply.exit_code:
        write_lines(f"! {line}" for line in problems)
    apply.check_drift(*names, differs=bool(changes or problems) or plan.has_gained_lease)
    if problems:
        raise CommandFailed("\n".join([*problems, "Nothing was changed"]), EXIT_BAD_INPUT)
    if not apply.dry_run:
        require_writable(connection, changes)
    elif problem := missing_permission(connection, changes):
        print(f"Warning: {problem}, and so couldn't apply these changes", file=sys.stderr)
    if changes and _is_confirmed(apply, changes, counts["delete"]):
        guard = ListGuard(dict.fromkeys(plan.verdict.units, cluster.compared_at))
        write_if_unmodified(connection, changes, partial(_how_to_finish, apply, names), guard)
        deleted = f", {counts['delete']} deleted" if counts["delete"] else ""
        print(f"{_keys(len(changes) - counts['delete'])} stored{deleted}")


def _scope_of(
    prefix: str | None,
    pruned: Sequence[str],
    stripped: str | None,
    excluded: Sequence[str],
    *,
    only_new: bool,
) -> ImportScope:
    # A script with an unset variable passes "", the next option, or a prefix such as /config//.
    given = [("--prefix", prefix), ("--strip-prefix", stripped)]
    given += [("--prune", one) for one in pruned] + [("--exclude", one) for one in excluded]
    for option, value in given:
        if value == "":
            bad_arguments(f"{option} can't be empty")
        if value and value.startswith("-"):
            bad_arguments(f"{option} needs a prefix, but got the option {value}")
        if value and option in ("--prefix", "--exclude") and re.search("(?<!:)//", value):
            bad_arguments(f"{option} {value} has an empty folder name; check for an unset variable")
    scope = ImportScope(
        _folder(prefix),
        list(map(_folder, pruned)),
        _folder(stripped),
        list(map(_folder, excluded)),
        only_new=only_new,
    )
    if contradiction := scope.contradiction:
        bad_arguments(one_line(contradiction))
    return scope


def _folder(text: str | None) -> bytes:
    return as_folder(os.fsencode(text or ""))


def _items_of(
    name: str, file_format: str | None, scope: ImportScope, bytes_max: int, keeps_line_ends: bool
) -> Iterator[Item]:
    if name != STANDARD_INPUT and os.path.isdir(name):
        with input_errors(name):
            yield from Directory(Path(name).resolve(), scope, bytes_max, keeps_line_ends).entries()
        return
    with opened(name) as file:
        kind = file_format or format_of_file(name)
        yield from read_items(file, kind, must_be_complete=bool(scope.pruned))


def _cluster_keys(connection: Connection) -> ClusterKeys[KeyValue]:
    def names(ranges: Sequence[KeyRange], limit: int) -> Iterator[bytes]:
        gets = [Get(keys.start, keys.end, limit, keys_only=True) for keys in ranges]
        return (kv.key for kvs in read_all(connection, gets) for kv in kvs)

    def newest_revision(key: bytes) -> int:
        return connection.client.range(key, count_only=True).header.revision

    under = partial(all_keys, connection)
    return ClusterKeys(partial(read_keys, connection), names, under, newest_revision, Denied)


class _Plan:
    """Collects the differences between the files and the cluster, and prints a warning for each key
    that now has another lease. `writes` are the items for `restoring_changes`. `old_values` has the
    current value of each key that would be changed or deleted."""

    verdict: Verdict

    def __init__(self, steps: Iterable[Row[KeyValue] | Missing[KeyValue] | Verdict]) -> None:
        self.writes: list[tuple[bytes, bytes, int, int]] = []
        self.deletions: list[Change] = []
        self.old_values: dict[bytes, bytes] = {}
        self.has_gained_lease = False
        self._losing_line_end: list[bytes] = []
        for step in steps:
            if isinstance(step, Verdict):
                self.verdict = step
            elif isinstance(step, Row):
                self._add(step)
            elif not step.current.lease:
                self.old_values[step.current.key] = step.current.value
                self.deletions.append(Change(step.current.key, step.current.mod_revision, None))

    def _add(self, row: Row[KeyValue]) -> None:
        entry = row.entry
        current = row.current
        if current is None:
            self.writes.append((entry.key, entry.value, entry.lease, 0))
            return
        if current.lease not in (0, entry.lease):
            self.has_gained_lease |= not entry.lease
            result = "" if entry.lease else ", and is deleted when the lease ends"
            print(f"! {one_line(entry.key)} now has the lease {current.lease:x}{result}")
        if current.value != entry.value:
            if entry.lost_line_end and without_line_end(current.value) == entry.value:
                self._losing_line_end.append(entry.key)
            self.old_values[entry.key] = current.value
            self.writes.append((entry.key, entry.value, entry.lease, current.mod_revision))

    def check_line_ends(self) -> None:
        """Raise `CommandFailed` if a value would lose its line end, and not change otherwise. A
        program may depend on that line end, for example in a password."""
        if keys := self._losing_line_end:
            others = f" and {len(keys) - 1} more" if len(keys) > 1 else ""
            raise CommandFailed(
                f"the import would only remove the final newline from {one_line(keys[0])}{others}. "
                "Nothing was changed. Add --final-newline keep to store files of one line as they "
                "are, or --final-newline strip to remove their newlines",
                EXIT_BAD_INPUT,
            )


def _problems(verdict: Verdict, deletions: int) -> list[str]:
    """Return the lines that say why the import can't be applied, and how to go on."""
    lines = verdict.refusals or verdict.objections
    if lines and not verdict.refusals:
        advice = "Check the file and the options. If the changes are right, confirm them with"
        lines = [*lines, f"{advice} --expect-deletions {deletions}"]
    return [one_line(line.encode()) for line in lines]


def _preview(
    changes: Iterable[Change],
    old_values: Mapping[bytes, bytes],
    *,
    is_listed: bool,
    has_diff: bool,
    show_secrets: bool,
) -> Iterator[str]:
    for change in changes:
        before = old_values.get(change.key)
        after = change.value
        if is_listed:
            yield f"{SIGNS[change.kind]} {one_line(change.key)}"
        if has_diff:
            lines = changed_lines(change.key, before, after, show_secrets=show_secrets)
            if lines is None:
                lines = [f"binary value: {size_text(before)} → {size_text(after)}"]
            yield from (f"    {line}" for line in lines if not _is_needless_header(line, change))
        if after is not None and (warning := syntax_warning(change.key, before, after)):
            yield f"! {one_line(change.key)}: {one_line(warning)}"


def _is_needless_header(line: str, change: Change) -> bool:
    """Whether a line gives the position in a value that is shown as a whole."""
    return change.kind != "change" and line.startswith("@@")


def _require_fitting(changes: Iterable[Change], bytes_max: int) -> None:
    """Raise `CommandFailed` if a change exceeds the size limit of a request. A client can't read
    the cluster's actual limit."""
    too_large = [
        f"  {one_line(change.key)} ({len(change.value or b''):,} bytes)"
        for change in changes
        if request_bytes([change]) > bytes_max
    ]
    if too_large:
        raise CommandFailed(
            f"nothing was changed, because these keys don't fit into a request of "
            f"{bytes_max:,} bytes:\n" + "\n".join(too_large) + f"\n{LIMIT_ADVICE}",
            EXIT_BAD_INPUT,
        )


def _is_confirmed(apply: ApplyOptions, changes: Sequence[Change], deletions: int) -> bool:
    count = sum(1 for _ in transactions(changes))
    if count > 1 and not (apply.yes or apply.dry_run):
        print(f"This takes {count} transactions, so clients can see a part of the change.")
    question = f"Apply these changes, and delete {_keys(deletions)}?"
    return apply.is_confirmed(question if deletions else "Store these keys?", deletes=deletions > 0)


def _how_to_finish(apply: ApplyOptions, names: Sequence[str], rest: Sequence[Change]) -> str:
    deletions = sum(change.kind == "delete" for change in rest)
    is_stated = apply.expect_deletions is not None
    command = repeated_command(expect_deletions=deletions if is_stated else None)
    same_input = " with the same input" if STANDARD_INPUT in names else ""
    return f"To finish the import, run this command{same_input}:\n  {command}"


def _warn(text: str) -> None:
    print(f"! {one_line(text.encode())}")


def _keys(count: int) -> str:
    return f"{count} {'key' if count == 1 else 'keys'}"
