"""The start page, the list of clusters, and the administration of connections.

A connection is the console's stored settings for one cluster, such as its endpoints and credentials
(the model `Cluster`)."""

from __future__ import annotations

from django.conf import settings
from django.contrib import messages
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import reverse

from console.audit_log import note, note_roles
from console.cluster_api import check_endpoint, endpoint_spellings
from console.cluster_api.personal_credentials import recall
from console.cluster_api.probe import probe
from console.domain.cluster.endpoints import obsolete_endpoints
from console.domain.roles import Role
from console.encryption import SecretLost
from console.models import Cluster, ContinuousBackup, SnapshotSchedule
from console.monitoring.summary import Summary, last_poll, missing_endpoints_of, summaries
from console.pages.clusters.forms import ClusterForm
from console.web.access import ConsoleRequest, Who, allow, as_console_admin
from console.web.confirmation import WRONG_NAME, is_confirmed_for
from console.web.errors import AlreadyDone
from console.web.layout import page_context
from console.web.redirects import next_path


@allow(Who.SIGNED_IN)
def home(request: ConsoleRequest) -> HttpResponse:
    visible = request.user.clusters()
    if len(visible) > 1:
        return redirect("clusters")
    if visible:
        return redirect("overview", visible[0].slug)
    return render(request, "clusters/none.html", {"title": "No clusters"})


@allow(Who.SIGNED_IN)
def clusters(request: ConsoleRequest) -> HttpResponse:
    """List the clusters that the account has a role on, least healthy first."""
    context = {
        **page_context("clusters"),
        "crumbs": [],
        "summaries": _summaries(request),
    }
    return render(request, "clusters/list.html", context)


@allow(Who.SIGNED_IN)
def clusters_live(request: ConsoleRequest) -> HttpResponse:
    return render(request, "clusters/_all.html", {"summaries": _summaries(request)})


def _summaries(request: ConsoleRequest) -> list[Summary]:
    visible = request.user.clusters()
    for cluster in visible:
        if cluster.asks_sign_in:
            cluster.credentials = recall(request.session, cluster)
    return summaries(visible)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def new_cluster(request: HttpRequest) -> HttpResponse:
    form = ClusterForm.posted(request)
    if form["test"].value():
        return _test_connection(request, form, None)
    if form.is_valid():
        with as_console_admin(request):
            cluster = form.save()
        detail = form.describe_changes()
        note(request, "add connection", cluster.name, cluster=cluster, detail=detail)
        messages.success(request, f"Connection {cluster.name} was added.")
        return redirect("overview", cluster.slug)
    return _render_form(request, form, None)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def edit_cluster(request: HttpRequest, slug: str) -> HttpResponse:
    existing = get_object_or_404(Cluster, slug=slug)
    if request.method == "GET" and "members" in request.GET:  # the link "Use all members"
        form = _form_with_all_members(request, existing)
    else:
        form = ClusterForm.posted(request, instance=existing)
    if form["test"].value():
        return _test_connection(request, form, Cluster.objects.get(pk=existing.pk))
    if form.is_valid():
        with as_console_admin(request):
            cluster = form.save()
        if detail := form.describe_changes():
            note(request, "change connection", cluster.name, cluster=cluster, detail=detail)
        messages.success(request, f"Connection {cluster.name} was saved.")
        return redirect(next_path(request) or "clusters")
    return _render_form(request, form, Cluster.objects.get(pk=existing.pk))


def _form_with_all_members(request: HttpRequest, cluster: Cluster) -> ClusterForm:
    """Return the connection's form, with the addresses of the current members as its endpoints."""
    if cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
    poll = last_poll(cluster)
    members = (
        [row.member for row in poll.health.rows] if poll and poll.health.has_member_list else []
    )
    configured = list(map(check_endpoint, cluster.endpoint_list))
    obsolete = obsolete_endpoints(members, set(configured), endpoint_spellings)
    kept = [endpoint for endpoint in configured if endpoint not in obsolete]
    endpoints = "\n".join([*kept, *missing_endpoints_of(cluster)])
    form = ClusterForm.posted(request, instance=cluster, initial={"endpoints": endpoints})
    if obsolete:
        form.fields["endpoints"].help_text = (
            f"Saving removes {', '.join(sorted(obsolete))}, where no member responds. "
            "To keep an address, such as that of a tunnel, add it again."
        )
    return form


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def remove_cluster(request: HttpRequest, slug: str) -> HttpResponse:
    """Remove a cluster connection from the console, along with the accounts' roles for it. The
    cluster itself is not changed."""
    cluster = Cluster.objects.filter(slug=slug).first()
    if cluster is None:
        raise AlreadyDone("That connection doesn't exist.", reverse("clusters"))
    grants = cluster.grants.select_related("account")
    is_refused = request.method == "POST" and not is_confirmed_for(request, cluster)
    if request.method == "POST" and not is_refused:
        for grant in grants:
            note_roles(request, grant.account, {cluster: Role(grant.role)}, {})
        detail = _audit_detail(cluster)
        note(request, "remove connection", cluster.name, cluster=cluster, detail=detail)
        cluster.delete()
        messages.success(request, f"Connection {cluster.name} was removed.")
        return redirect("clusters")
    directory = settings.SNAPSHOT_DIR / cluster.snapshot_directory
    context = {
        **page_context("clusters", f"Remove {cluster.name}", cluster.name),
        "connection": cluster,
        "grants": grants,
        "snapshots": directory if directory.is_dir() else None,
        "has_schedule": SnapshotSchedule.objects.filter(cluster=cluster, is_on=True).exists(),
        "has_continuous": ContinuousBackup.of(cluster).is_on and not cluster.backup_url,
        "confirm_error": WRONG_NAME if is_refused else "",
    }
    return render(request, "clusters/remove.html", context, status=422 if is_refused else 200)


def _test_connection(
    request: HttpRequest, form: ClusterForm, cluster: Cluster | None
) -> HttpResponse:
    """Test the connection settings in `form` without saving them, and render the result. The
    response never contains an entered secret."""
    result: dict[str, object] = {}
    is_fragment = bool(request.headers.get("HX-Request"))
    if form.is_valid():
        try:
            result["probe"] = probe(form.unsaved_cluster())
        except (ValueError, SecretLost) as error:
            result["probe_error"] = str(error)
    else:
        result["probe_error"] = "; ".join(
            f"{form[name].label if name in form.fields else name}: {errors[0]}"
            for name, errors in form.errors.items()
        )
    if is_fragment:
        return render(request, "clusters/_probe.html", result)
    return _render_form(request, form, cluster, result)


def _render_form(
    request: HttpRequest,
    form: ClusterForm,
    cluster: Cluster | None,
    extra: dict[str, object] | None = None,
) -> HttpResponse:
    title = cluster.name if cluster else "New connection"
    context = {
        **page_context("clusters", title),
        "form": form,
        "connection": cluster,
        **(extra or {}),
    }
    return render(request, "clusters/form.html", context, status=form.status)


def _audit_detail(cluster: Cluster) -> str:
    mode = "read-only" if cluster.is_read_only else "read and write"
    return f"{cluster.environment}, {mode}, {', '.join(cluster.endpoint_list)}"
