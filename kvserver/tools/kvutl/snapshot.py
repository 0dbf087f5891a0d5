"""`kvutl snapshot`: saves, checks and restores backups (spec/tools.md §3).

`restore` creates one member's data directory from a snapshot file or a continuous backup. Clients
may have seen newer revisions than the backup has, so a restore raises the revision (a *bump*)
and marks the earlier revisions as compacted. Watching clients then read their keys again.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import partial

import click

from kvserver.backup import snapshot_file
from kvserver.config.complete import parse_initial_cluster
from kvserver.config.values import parse_urls
from kvserver.platform.clock import SystemClock
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.platform.url_resolution import resolve_host, resolved_url
from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.bbolt.bump import SHARED_BUMP, Bump, ClockBump, FixedBump
from kvserver.storage.bbolt.digest import open_snapshot_file
from kvserver.storage.bbolt.restore import NewCluster, Restored, RestoreRefused, refuse_used_target
from kvserver.storage.bbolt.status import image_status
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.cli.arguments import INTEGER, CommandFailed, Group, Switch
from kvserver.tools.cli.output import Output
from kvserver.tools.cli.printing import human_size
from kvserver.tools.cli.progress import progress_bar
from kvserver.tools.kvctl.backup import find_moment, moment_options, restore_report
from kvserver.tools.kvctl.cluster.snapshot import allow_outdated_option, save
from kvserver.tools.kvctl.connection import CtlCommand
from kvserver.tools.kvctl.machine_defaults import has_machine_defaults
from kvserver.tools.kvutl.check import check_records
from kvserver.tools.kvutl.database import open_database, refuse_compressed
from kvserver.tools.kvutl.options import UtlSettings
from kvserver.tools.kvutl.owner import refuse_unsafe_links, restore_as_owner

BUMP_MAX = 2**62
GROWTH_FACTOR_MAX = 1.1
GROWTH_BYTES_MAX = 4_000_000
"""A restore prints a warning if the database is larger than the snapshot by more than both
`GROWTH_FACTOR_MAX` and `GROWTH_BYTES_MAX`."""


snapshot = Group("snapshot", help="Save, check and restore backups.")


@snapshot.command(
    "save",
    cls=CtlCommand,
    arguments="<filename>",
    count_error="snapshot save expects one argument <filename>",
    help=save.help,
)
@allow_outdated_option
def check_and_save(settings: UtlSettings, arguments: tuple[str, ...], allow_outdated: bool) -> None:
    if has_machine_defaults() and not ("endpoints" in settings.given or settings.discovery_srv):
        raise CommandFailed(
            "only kvctl knows this machine's cluster: run `kvctl snapshot save` as root, or "
            "choose a cluster with --endpoints"
        )
    for path in arguments:
        refuse_unsafe_links(path)
    assert save.callback is not None
    save.callback(settings, arguments, allow_outdated)


@snapshot.command(
    "status",
    arguments="<file>",
    count_error="snapshot status requires exactly one argument",
    help="Print hash, revision, keys and size of a backup.",
)
@click.pass_obj
def status(settings: UtlSettings, arguments: tuple[str, ...]) -> None:
    [path] = arguments
    refuse_compressed(path)
    out = Output(settings.write_out)
    if not os.path.exists(path):
        raise CommandFailed(f"stat {path}: no such file or directory")
    refuse_unsafe_links(path)
    with open_backup(path, needs_digest=False) as contents:
        summary = image_status(contents)
    row = (
        f"{summary.hash:x}",
        str(summary.revision),
        str(summary.total_keys),
        human_size(summary.total_bytes),
        summary.version,
    )
    out.show(
        [", ".join(row)],
        data={
            "hash": summary.hash,
            "revision": summary.revision,
            "totalKey": summary.total_keys,
            "totalSize": summary.total_bytes,
            "version": summary.version,
        },
        fields=[
            f'"Hash" : {summary.hash}',
            f'"Revision" : {summary.revision}',
            f'"Keys" : {summary.total_keys}',
            f'"Size" : {summary.total_bytes}',
            f'"Version" : {summary.version}',
        ],
        table=[("hash", "revision", "total keys", "total size", "version"), row],
    )


@snapshot.command(
    "verify",
    arguments="<file>",
    help="Read a whole backup and check the digest, every page and every record.",
)
def verify(arguments: tuple[str, ...]) -> None:
    [path] = arguments
    refuse_unsafe_links(path)
    refuse_compressed(path)
    with open_snapshot_file(path) as file:
        file.verify_digest()
        file.image.check()
        revision = image_status(file.image).revision
    with open_database(path) as database:
        for problem in check_records(database, is_backup=True):
            raise CommandFailed(f"{path}: {problem}")
    print(f"{path} is complete and can be restored, up to revision {revision}")


@snapshot.command(
    "restore",
    arguments="<file|url>",
    count_error="snapshot restore requires exactly one argument",
    help="Create a data directory from a snapshot file or a continuous backup. By default, a "
    "continuous backup is restored to its newest state.",
)
@moment_options
@click.option("--data-dir", default="", help="the data directory to create (default NAME.etcd)")
@click.option("--wal-dir", default="", help="a log directory outside of the data directory")
@click.option("--name", default="default", help="this member's name")
@click.option(
    "--initial-cluster",
    default="default=http://localhost:2380",
    help="all members of the new cluster: NAME=URL,…",
)
@click.option(
    "--initial-cluster-token",
    default="etcd-cluster",
    help="the token from which the members' IDs are derived",
)
@click.option(
    "--initial-advertise-peer-urls",
    default="http://localhost:2380",
    help="this member's peer URLs: URL,…",
)
@Switch.option(
    "--skip-hash-check",
    help="skip the SHA-256 check; needed for a file copied from a data directory",
)
@Switch.option(
    "--keep-revisions",
    help="keep the old versions of the keys, and don't raise the revision; all clients must then "
    "be restarted",
)
@click.option(
    "--bump-revision",
    type=INTEGER,
    default=0,
    help="raise the revision by this amount instead of the default; needs --mark-compacted",
)
@Switch.option(
    "--mark-compacted", help="mark all earlier revisions as compacted; needs --bump-revision"
)
@click.option("--initial-memory-map-size", type=INTEGER, default=0, hidden=True)
def restore(
    arguments: tuple[str, ...],
    at: str,
    rev: int,
    timeline: int,
    data_dir: str,
    wal_dir: str,
    name: str,
    initial_cluster: str,
    initial_cluster_token: str,
    initial_advertise_peer_urls: str,
    skip_hash_check: bool,
    keep_revisions: bool,
    bump_revision: int,
    mark_compacted: bool,
    initial_memory_map_size: int,
) -> None:
    [path] = arguments
    refuse_compressed(path)
    root = data_dir or f"{name}.etcd"
    cluster = new_cluster(name, initial_cluster, initial_cluster_token, initial_advertise_peer_urls)
    bump = bump_of(bump_revision, is_marked=mark_compacted)
    if keep_revisions and bump:
        raise CommandFailed("--keep-revisions can't be combined with an option that raises them")
    if not (bump or keep_revisions):
        bump = ClockBump(SystemClock().wall()) if len(cluster.peer_urls) == 1 else SHARED_BUMP
    fs = RealFileSystem()
    target = DataDir.at(root, wal_dir)
    refuse_used_target(fs, target)  # fail now, not after a long download
    refuse_unsafe_links(path)
    write = partial(restore_as_owner, target=target, cluster=cluster, bump=bump)
    if "://" not in path and not os.path.isdir(path):
        if at or rev or timeline:
            text = "--timeline needs" if timeline else "--at and --rev need"
            raise CommandFailed(f"{text} a continuous backup, but {path} is not a directory or URL")
        with unwinding_on_signals(), progress_bar(counts_bytes=True) as update:
            result = write(path, skip_hash_check=skip_hash_check, on_progress=update)
        if bump is SHARED_BUMP:
            clock = SystemClock()
            clock.sleep(SHARED_BUMP.wait_seconds(result.raised_revision, clock.wall()))
        print(
            f"restored {path} to {root}", *_describe(result, bump, path), sep="\n", file=sys.stderr
        )
        return _warn_of_growth(os.path.getsize(path), target)
    # Members must not restore from a continuous backup separately, because two restores of the same
    # revision can differ in lease TTLs and passwords.
    if len(cluster.peer_urls) > 1:
        raise CommandFailed(
            "can't restore several members directly from a continuous backup, because all members "
            "must restore the same file: write a file with "
            "`kvctl backup download URL FILE`, and copy it to each of them"
        )
    moment = find_moment(path, at, rev, timeline)
    with snapshot_file(moment, drops_history=bump is not None) as (file, restored):
        with unwinding_on_signals(), progress_bar(counts_bytes=True) as update:
            result = write(file, on_progress=update)
        done = f"restored revision {moment.revision} of {moment.target.url} to {root}"
        notes = [*_describe(result, bump, "the backup"), *restore_report(moment, restored)]
        print(done, *notes, sep="\n", file=sys.stderr)
    _warn_of_growth(restored.size_bytes, target)


def _describe(result: Restored, bump: Bump | None, source: str) -> Iterator[str]:
    """Yield the lines that tell the user the cluster's ID, and what happened to the revisions."""
    yield f"Cluster ID: {result.cluster_id:x}"
    if bump is None:
        yield (
            "Kept the revisions and the old versions of the keys. Restart all clients, because "
            "their watches would miss changes without an error."
        )
        return
    yield (
        f"Raised the revision to {result.raised_revision} and marked all earlier revisions as "
        "compacted, so that clients read their keys again. The old versions of the keys are still "
        f"in {source}; --keep-revisions restores them."
    )
    if bump is SHARED_BUMP:
        yield (
            "The first leader raises the revision further, above those of earlier restores, if a "
            "majority of the members runs Keydeck 0.3.0 or later."
        )


def _warn_of_growth(snapshot_bytes: int, target: DataDir) -> None:
    """Warn if the database is much larger than the snapshot. Values of a few kilobytes take more
    space in Keydeck than in etcd, so the old quota may be too small."""
    size_bytes = os.path.getsize(target.database)
    if size_bytes > max(snapshot_bytes * GROWTH_FACTOR_MAX, snapshot_bytes + GROWTH_BYTES_MAX):
        print(
            f"Warning: The database takes {human_size(size_bytes)}, but the snapshot only "
            f"{human_size(snapshot_bytes)}. Make sure that --quota-backend-bytes is large enough.",
            file=sys.stderr,
        )


def new_cluster(name: str, initial_cluster: str, token: str, advertised_urls: str) -> NewCluster:
    """Validate the cluster options of a restore and return the new cluster's configuration.

    Raises `ValueError` for a malformed option. Raises `RestoreRefused` if `initial_cluster` repeats
    a URL, or doesn't list the member `name` with `advertised_urls`."""
    peers = parse_initial_cluster(initial_cluster)
    advertised = parse_urls(advertised_urls)
    if name not in peers:
        raise RestoreRefused(
            f'couldn\'t find local name "{name}" in the initial cluster configuration'
        )
    member_urls = peers[name]
    resolved = partial(resolved_url, resolve=resolve_host)
    is_same_text = sorted(member_urls) == sorted(advertised)
    if not is_same_text and sorted(map(resolved, member_urls)) != sorted(map(resolved, advertised)):
        raise RestoreRefused(
            f"--initial-cluster has {name}={','.join(member_urls)} but missing from "
            f"--initial-advertise-peer-urls={','.join(advertised)}"
        )
    urls = [url for peer_urls in peers.values() for url in peer_urls]
    if len(set(urls)) != len(urls):
        raise RestoreRefused("--initial-cluster has the same URL twice")
    return NewCluster(name, peers, token)


def bump_of(revisions: int, *, is_marked: bool) -> Bump | None:
    """Validate `--bump-revision` and `--mark-compacted`. Return the bump that they ask for, or
    None if they aren't given. Raises `CommandFailed` for invalid options."""
    if bool(revisions) != is_marked:
        raise CommandFailed("--bump-revision and --mark-compacted must be used together")
    if not 0 <= revisions <= BUMP_MAX:
        raise CommandFailed(f"--bump-revision must be between 1 and {BUMP_MAX}")
    return FixedBump(revisions) if revisions else None
