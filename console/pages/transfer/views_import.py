"""Views that import keys from a file, or copy them from another prefix, cluster, revision or
backup.

The keys are first stored in a file, which the user's session refers to. The user then sees a
preview of the changes; for a large file, a background job computes it. After confirmation, a job
writes the changes in batches (write_job.py)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any

from django.http import Http404, HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import note
from console.cluster_api import ClusterError, Reader, continuous_backup
from console.cluster_api.personal_credentials import recall
from console.domain.backups.archive import ArchiveError
from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.roles import Role
from console.domain.transfer.plan import Plan
from console.domain.values.diff import Diff, compare_bytes
from console.domain.values.masking import labelled
from console.jobs.backups import snapshot_job
from console.jobs.transfer.import_file import (
    Source,
    first_key,
    keep,
    keys_in_backup,
    keys_under,
    lines,
    source_of,
)
from console.jobs.transfer.write_batch import command_of
from console.jobs.transfer.write_job import import_plan, kept_plan, stages
from console.jobs.worker import Busy
from console.models import Cluster, Job, Snapshot
from console.monitoring.time_lookup import NoRevisionAtTime
from console.pages.keys.context import keys_context
from console.pages.transfer.comparison import Comparison, go_to_page, posted_selection, render_page
from console.pages.transfer.jobs import begin, busy, planned
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of, page_url
from console.web.revision_field import revision_of, time_of
from console.web.visibility import sees_all_results
from kvserver import backup as backup_library
from kvserver.admin.batches import OPS_MAX, Leased
from kvserver.admin.key_files import KeyFileError
from kvserver.client.key_ranges import one_key
from kvserver.errors import BackupError

FILE_BYTES_MAX = 256 * 1024 * 1024
AT_ONCE_BYTES_MAX = 512 * 1024
"""The largest import file that is previewed within the HTTP request instead of by a background
job."""
BACKUPS_SHOWN = 50
DIFFS_SAMPLED = 5
SESSION_KEY = "import"


@allow(Role.EDITOR, "GET", "POST", writes=True)
def import_keys(request: WriteRequest) -> HttpResponse:
    """Handle the import page: upload a file of keys, preview its changes, start the import."""
    page: dict[str, Any] = {
        **keys_context("Import keys", "Import"),
        "cancel_url": list_url(request.cluster, b""),
        "existing": request.POST.get("existing", "change"),
        "leases": Leased(request.POST.get("leases", "")),
    }
    try:
        if request.method == "POST":
            if "comparison" in request.POST:
                return _comparison(request, may_start=True)
            if request.POST.get("step") == "start":
                return _start(request, page)
            return _upload(request, page)
        if "plan" in request.GET:
            return _show(request, page, *_stored_plan(request))
        return render(request, "transfer/import.html", page)
    except KeyFileError as error:
        return render(request, "transfer/import.html", page | {"bad_file": str(error)}, status=422)
    except Busy:
        return busy(request)
    except ClusterError as error:
        return cluster_error(request, error, "Comparing the file with the cluster", **page)


def _upload(request: ConsoleRequest, page: dict[str, Any]) -> HttpResponse:
    upload = request.FILES.get("file")
    if upload is None or not upload.size:
        raise KeyFileError("the file is missing or empty")
    if upload.size > FILE_BYTES_MAX:
        raise KeyFileError(f"the file is larger than {FILE_BYTES_MAX // 2**20} MiB")
    name = upload.name or ""
    kind = "yaml" if name.lower().endswith((".yaml", ".yml")) else "ndjson"
    source = keep(upload.chunks(), kind, show(name[:200].encode()))
    return _compare_source(request, page, _with_form_options(request, source))


def _compare_source(request: ConsoleRequest, page: dict[str, Any], source: Source) -> HttpResponse:
    """Show the changes that a file would make, or start a job that compares a large file.

    The file is recorded in the session until the import starts.
    """
    _discard_pending_import(request)  # delete the previous upload
    pending = {"cluster": request.cluster.pk, "source": asdict(source), "job": 0}
    request.session[SESSION_KEY] = pending
    try:
        if source.path.stat().st_size <= AT_ONCE_BYTES_MAX:
            return _show(request, page, source, _compare(request, source))
        parameters = {"source": asdict(source)}
        job = begin(
            request, Job.Kind.COMPARE, parameters, stages("Entries compared", lines(source))
        )
    except (KeyFileError, Busy, ClusterError):
        _discard_pending_import(request)
        raise
    request.session[SESSION_KEY] = pending | {"job": job.pk}
    return redirect("key_job", request.cluster.slug, job.pk)


def _with_form_options(request: ConsoleRequest, source: Source) -> Source:
    only_new = request.POST.get("existing") == "keep"
    return replace(source, only_new=only_new, leased=Leased(request.POST.get("leases", "")))


def _pending_import(request: ConsoleRequest) -> dict[str, Any]:
    pending: dict[str, Any] = request.session.get(SESSION_KEY) or {}
    if pending.get("cluster") != request.cluster.pk:
        raise KeyFileError("the file is no longer available: upload it again")
    if not Source(**pending["source"]).path.exists():
        raise KeyFileError("the file is no longer available: upload it again")
    return pending


def _discard_pending_import(request: ConsoleRequest) -> None:
    pending = request.session.pop(SESSION_KEY, None)
    if pending:
        Source(**pending["source"]).forget()


def _compare(request: ConsoleRequest, source: Source) -> Plan:
    reader = request.reader
    base = reader.newest_revision(one_key(first_key(source)))
    *_, (_, plan) = import_plan(reader, source, base)
    return plan


def _stored_plan(request: ConsoleRequest) -> tuple[Source, Plan]:
    """Return the session's uploaded file and the import plan that a job has computed for it."""
    pending = _pending_import(request)
    job = planned(request, request.GET.get("plan") or request.POST.get("plan", ""))
    if job is None or job.result.get("source") != pending["source"]:
        raise Http404("This preview was not found in your session.")
    request.session[SESSION_KEY] |= {"job": job.pk}  # a resumed job has a new ID
    return Source(**pending["source"]), kept_plan(job)


def _show(
    request: ConsoleRequest, page: dict[str, Any], source: Source, plan: Plan, **extra: Any
) -> HttpResponse:
    if source.is_copy:
        result = {"base": plan.base, "counts": dict(plan.counts), "leased": plan.leased}
        request.session[SESSION_KEY] |= {"result": result}
        return go_to_page(request, source)
    first = plan.first_batch
    context = {
        **page,
        "source": source,
        "existing": "keep" if source.only_new else "change",
        "leases": source.leased,
        "plan": plan,
        "planned_by": request.session[SESSION_KEY]["job"],
        "sample": _diffs(request, plan),
        "command": command_of(request.cluster, first, min(plan.changes, OPS_MAX))
        if first
        else None,
        **extra,
    }
    return render(request, "transfer/import.html", context, status=422 if extra else 200)


def _diffs(request: ConsoleRequest, plan: Plan) -> list[tuple[Any, Diff | None]]:
    """Pair each example key in an import's preview with the diff of its value. Only the first few
    keys get a diff; the others get None."""
    detailed = [entry for entry in plan.sample[:DIFFS_SAMPLED] if entry.change]
    current_keys = (
        request.reader.keys_at([entry.key for entry in detailed], plan.base) if detailed else []
    )
    diffs = {
        entry.key: compare_bytes(
            current.value if current else None, labelled(entry.key, entry.change.value or b"")
        )
        for entry, current in zip(detailed, current_keys, strict=True)
        if entry.change
    }
    return [(entry, diffs.get(entry.key)) for entry in plan.sample]


def _start(request: ConsoleRequest, page: dict[str, Any]) -> HttpResponse:
    pending = _pending_import(request)
    source = _with_form_options(request, Source(**pending["source"]))
    if source.is_copy or source.token != request.POST.get("upload"):  # replaced in another tab
        raise KeyFileError("the file is no longer available: upload it again")
    try:
        base = number_of(request.POST.get("base", ""))
        total = number_of(request.POST.get("changes", ""))
    except BadAddress:
        base = total = 0
    if not base:
        raise KeyFileError("the compared revision is missing from the form")
    if not is_confirmed(request):
        plan = _stored_plan(request)[1] if pending["job"] else _compare(request, source)
        return _show(request, page, source, plan, confirm_error=WRONG_NAME)
    parameters = {"source": asdict(source), "base": str(base)}
    job = begin(request, Job.Kind.IMPORT, parameters, stages("Keys written", total))
    # The job owns the file from now on.
    del request.session[SESSION_KEY]
    return redirect("key_job", request.cluster.slug, job.pk)


def _comparison(request: ConsoleRequest, *, may_start: bool = False) -> HttpResponse:
    """Show a page of the session's comparison, change its selection, or copy the selected keys."""
    comparison = _pending_comparison(request)
    if comparison is None:
        text = "Comparisons last an hour, or until you start another. Compare the keys again."
        back = page_url(request.cluster, "copy_keys")
        return plain(request, "This comparison has expired", text, 410, back=back)
    if request.method != "POST":
        kept = request.session[SESSION_KEY].get("selection")
        return render_page(request, comparison, int(kept, 16) if kept else comparison.everything)
    selection = posted_selection(request, comparison)
    request.session[SESSION_KEY] |= {"selection": f"{selection:x}"}
    if not may_start or request.POST.get("step") != "start":
        page = comparison.page(request.POST.get("go") or request.POST.get("page"))
        return go_to_page(request, comparison.source, str(page.number))
    if not selection:
        return render_page(request, comparison, selection, is_nothing_selected=True)
    if not is_confirmed(request):
        return render_page(request, comparison, selection, confirm_error=WRONG_NAME)
    parameters = {
        "source": asdict(comparison.source),
        "base": str(comparison.base),
        "selection": f"{selection:x}",
    }
    job = begin(request, Job.Kind.IMPORT, parameters, stages("Keys written", selection.bit_count()))
    del request.session[SESSION_KEY]
    return redirect("key_job", request.cluster.slug, job.pk)


def _pending_comparison(request: ConsoleRequest) -> Comparison | None:
    """The comparison that the request names, if it is still the session's."""
    pending = request.session.get(SESSION_KEY) or {}
    if pending.get("cluster") != request.cluster.pk or "result" not in pending:
        return None
    source = Source(**pending["source"])
    token = request.POST.get("comparison") or request.GET.get("comparison")
    is_current = source.token == token and source.differences_path.exists()
    return Comparison(source, **pending["result"]) if is_current else None


@allow(Role.EDITOR, "GET", "POST")
def copy_keys(request: ConsoleRequest) -> HttpResponse:
    params = request.POST if request.method == "POST" else request.GET
    if "comparison" in params:
        return _comparison(request)
    fields = {name: params.get(name, "") for name in ("source", "prefix", "revision", "target")}
    if fields["source"] == "continuous":
        fields["target"] = params.get("target", fields["prefix"])  # restore in place
    page: dict[str, Any] = {
        **keys_context("Compare and copy"),
        "cancel_url": list_url(request.cluster, b""),
        "fields": fields,
        "deletes": "deletes" in params,
        "permanent": "permanent" in params,
        "source_clusters": _clusters(request),
        "backups": _backups(request),
        "has_continuous_backup": _has_continuous_backup(request),
    }
    if request.method != "POST":
        return render(request, "transfer/copy_from.html", page)
    try:
        source = _source(request, fields)
        if "deletes" in params:
            source = replace(source, deletes_under=fields["target"])
        if "permanent" in params:
            source = replace(source, leased=Leased.PERMANENT)
        return _compare_source(request, page, source)
    except (
        KeyFileError,
        BadAddress,
        NoRevisionAtTime,
        BackupError,
        ArchiveError,
        OSError,
    ) as error:
        return render(
            request, "transfer/copy_from.html", page | {"problem": str(error)}, status=422
        )
    except Busy:
        return busy(request)
    except ClusterError as error:
        return cluster_error(request, error, "Reading the keys to copy", **page)


def _clusters(request: ConsoleRequest) -> list[Cluster]:
    """Return the clusters whose keys the account may read, the current cluster first."""
    readable = [
        cluster for cluster in Cluster.objects.all() if request.user.role_on(cluster) is not None
    ]
    return sorted(readable, key=lambda cluster: cluster.pk != request.cluster.pk)


def _may_read_backups(request: ConsoleRequest) -> bool:
    """Backups hold all values, so they need the operator role."""
    return request.role >= Role.OPERATOR and sees_all_results(request.cluster, request.user)


def _has_continuous_backup(request: ConsoleRequest) -> bool:
    return continuous_backup.directory_of(request.cluster).is_dir() and _may_read_backups(request)


def _continuous_moment(request: ConsoleRequest, when: str) -> backup_library.Moment:
    """Return the moment of the continuous backup at a time or revision."""
    if not _has_continuous_backup(request):
        raise KeyFileError("this backup is no longer available")
    if not when.strip():
        raise KeyFileError("enter a revision, or a time such as yesterday 18:20 or 10 min ago")
    time = time_of(when)
    return continuous_backup.find(request.cluster, time, 0 if time else number_of(when.strip()))


def _backups(request: ConsoleRequest) -> list[Snapshot]:
    """Return the snapshots that the user may copy from."""
    if not _may_read_backups(request):
        return []
    verified = Snapshot.objects.filter(cluster=request.cluster, state=Snapshot.State.VERIFIED)
    return [
        snapshot
        for snapshot in verified[:BACKUPS_SHOWN]
        if snapshot_job.archive().has(snapshot.file)
    ]


def _source(request: ConsoleRequest, fields: dict[str, str]) -> Source:
    """Read the keys that the user wants to copy, and write them to an import file.
    `fields["source"]` says where they come from: "cluster:SLUG", "backup:ID" or "continuous"."""
    prefix, target = bytes_of(fields["prefix"]), bytes_of(fields["target"])
    kind, _, name = fields["source"].partition(":")
    keys: Iterable[Key]
    cluster: Cluster | None = request.cluster
    warning = ""
    if kind == "continuous":
        moment = _continuous_moment(request, fields["revision"])
        keys, warning = continuous_backup.keys_at(moment, prefix), " ".join(moment.notes)
        text = f"backup of {backup_library.time_text(moment.time)} at revision {moment.revision}"
    elif kind == "backup":
        backup = next(
            (candidate for candidate in _backups(request) if str(candidate.pk) == name), None
        )
        if backup is None:
            raise KeyFileError("this backup is no longer available")
        keys = keys_in_backup(str(snapshot_job.archive().path(backup.file)), prefix)
        text = f"backup {backup.name}"
    else:
        cluster = next(
            (candidate for candidate in _clusters(request) if candidate.slug == name), None
        )
        if cluster is None:
            raise KeyFileError("choose a source")
        if cluster.asks_sign_in:
            cluster.credentials = recall(request.session, cluster)
            if cluster.credentials is None:
                raise KeyFileError(f"sign in to {cluster.name} first")
        revision = revision_of(request, Reader(cluster), fields["revision"])
        if cluster.pk == request.cluster.pk and prefix == target and not revision:
            raise KeyFileError("source and target are the same keys")
        keys = keys_under(Reader(cluster), prefix, revision)
        text = f"{cluster.name}{f' at revision {revision}' if revision else ''}"
    note(request, "compare keys", f"{text}: {show(prefix) or 'all keys'}", cluster=cluster)
    origin, destination = show(prefix) or "all keys", show(target) or "all keys"
    if kind == "backup" or text != request.cluster.name:
        origin, destination = f"{text}: {origin}", f"{request.cluster.name}: {destination}"
    return replace(source_of(keys, prefix, target, f"{origin} → {destination}"), warning=warning)
