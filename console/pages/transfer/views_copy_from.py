"""Copies keys from another prefix, cluster, revision or backup. The plan is a comparison of both;
what follows is an import (views_import.py)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api import ClusterError, Key, Reader
from console.cluster_api.backups import BackupError
from console.cluster_api.personal_credentials import recall
from console.domain.backups.archive import ArchiveError
from console.domain.byte_text import show
from console.domain.keys.view_options import PLAIN
from console.domain.roles import Role
from console.jobs.backups import snapshot_job
from console.jobs.transfer.copy_source import keys_in_backup, keys_under, source_of
from console.jobs.transfer.import_file import Source
from console.jobs.worker import Busy
from console.models import Cluster, Snapshot
from console.pages.keys.views_list import view_options_context
from console.pages.transfer.views_import import compare_source
from console.pages.transfer.views_job import busy
from console.web.access import ConsoleRequest, allow
from console.web.errors import cluster_error
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of
from kvserver.client.key_files import KeyFileError

BACKUPS_SHOWN = 50


@allow(Role.EDITOR, "GET", "POST")
def copy_keys(request: ConsoleRequest) -> HttpResponse:
    given = request.POST if request.method == "POST" else request.GET
    fields = {name: given.get(name, "") for name in ("source", "prefix", "revision", "target")}
    page: dict[str, Any] = view_options_context(PLAIN) | {
        "title": "Compare and copy",
        "section": "keys",
        "crumbs": [("Keys", "keys"), ("Compare and copy", None)],
        "cancel_url": list_url(request.cluster, b""),
        "fields": fields,
        "deletes": "deletes" in given,
        "source_clusters": _clusters(request),
        "backups": _backups(request),
    }
    if request.method != "POST":
        return render(request, "transfer/copy_from.html", page)
    try:
        source = _source(request, fields)
        if "deletes" in given:
            source = replace(source, deletes_under=fields["target"])
        return compare_source(request, page | {"existing": "change", "leases": "none"}, source)
    except (KeyFileError, BadAddress, BackupError, ArchiveError, OSError) as error:
        return render(
            request, "transfer/copy_from.html", page | {"problem": str(error)}, status=422
        )
    except Busy:
        return busy(request)
    except ClusterError as error:
        return cluster_error(request, error, "Reading the keys to copy", **page)


def _clusters(request: ConsoleRequest) -> list[Cluster]:
    """The clusters whose keys this account may read, this one first."""
    found = [one for one in Cluster.objects.all() if request.user.role_on(one) is not None]
    return sorted(found, key=lambda one: one.pk != request.cluster.pk)


def _backups(request: ConsoleRequest) -> list[Snapshot]:
    """A backup holds every value, so only operators may open one."""
    if request.role < Role.OPERATOR:
        return []
    verified = Snapshot.objects.filter(cluster=request.cluster, state=Snapshot.State.VERIFIED)
    return [one for one in verified[:BACKUPS_SHOWN] if snapshot_job.archive().has(one.file)]


def _source(request: ConsoleRequest, fields: dict[str, str]) -> Source:
    """`source`: "cluster:SLUG" or "backup:ID"."""
    prefix, target = bytes_of(fields["prefix"]), bytes_of(fields["target"])
    kind, _, name = fields["source"].partition(":")
    keys: Iterator[Key]
    if kind == "backup":
        found = next((one for one in _backups(request) if str(one.pk) == name), None)
        if found is None:
            raise KeyFileError("this backup is not here any more")
        keys = keys_in_backup(str(snapshot_job.archive().path(found.file)), prefix)
        text = f"backup {found.file.rpartition('/')[2]}"
    else:
        cluster = next((one for one in _clusters(request) if one.slug == name), None)
        if cluster is None:
            raise KeyFileError("choose where the keys come from")
        revision = number_of(fields["revision"]) if fields["revision"] else 0
        if cluster.pk == request.cluster.pk and prefix == target and not revision:
            raise KeyFileError("source and target are the same keys")
        if cluster.asks_sign_in:
            cluster.own = recall(request.session, cluster)
            if cluster.own is None:
                raise KeyFileError(f"sign in to {cluster.name} first")
        keys = keys_under(Reader(cluster), prefix, revision)
        text = f"{cluster.name}{f' at revision {revision}' if revision else ''}"
    return source_of(keys, prefix, target, f"{text}: {show(prefix) or 'all keys'}")
