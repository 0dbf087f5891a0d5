"""Registers the commands of `kvutl`, and chooses the hint to print after an error."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import NoReturn

from kvserver import guides
from kvserver.tools.cli.arguments import (
    Group,
    completion_command,
    help_command,
    prepare_process,
    version_command,
)
from kvserver.tools.cli.arguments import run as run_command
from kvserver.tools.kvctl.advice import advice_for
from kvserver.tools.kvutl import buckets, check, dump, kubernetes, maintenance, salvage, snapshot
from kvserver.tools.kvutl.options import OPTIONS, UtlSettings

GUIDES = {
    "restore": "restore#if-you-run-kvserver-yourself",
    "snapshot": "backup",
    "migrate": "migration#move-back-to-etcd",
}
"""Maps a command to the guide that is suggested when the command fails. The first match counts."""


class RootGroup(Group):
    additions = frozenset({"check", "compact", "dump-db", "dump-logs", "salvage", "stats"})
    text_only = additions | {"buckets", "keys", "get", "kubernetes", "snapshot verify"}
    global_options = OPTIONS


kvutl = RootGroup(
    "kvutl",
    help="Works on the files of Keydeck and etcd: data directories, databases, logs and backups.",
)
for _command in (
    snapshot.snapshot,
    maintenance.defrag,
    maintenance.hashkv,
    maintenance.migrate,
    check.check,
    salvage.salvage,
    dump.dump_db,
    dump.dump_logs,
    buckets.buckets,
    buckets.keys,
    buckets.get,
    buckets.stats,
    buckets.compact,
    kubernetes.kubernetes,
    version_command,
    completion_command(kvutl),
    help_command,
):
    kvutl.add_command(_command)


def run(arguments: Sequence[str]) -> int:
    link = next((link for word, link in GUIDES.items() if word in arguments), "")
    guide = [f"Guide: {guides.command(link)}"] if link else []

    def advise(message: str) -> list[str]:
        if "expected sha256" in message:
            return ["Hint: The file is damaged. Copy it again, or use another backup.", *guide]
        if message.startswith("invalid database"):
            return ["Hint: The file isn't a snapshot, or its beginning is damaged.", *guide]
        calls_cluster = "save" in arguments
        return advice_for(message) if calls_cluster else guide

    return run_command(kvutl, "kvutl", arguments, UtlSettings(), advise)


def main() -> NoReturn:
    prepare_process()
    sys.exit(run(sys.argv[1:]))
