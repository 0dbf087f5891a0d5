"""Forms and helpers that the member pages share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from django import forms
from django.http import HttpResponse
from django.urls import reverse

from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest
from console.web.errors import AlreadyDone, plain
from console.web.forms import CodeInput, Form
from console.web.redirects import next_path
from kvserver.admin.health.facts import Member
from kvserver.admin.health.membership_plan import bad_name, bad_peer_urls
from kvserver.admin.health.model import Health, MemberHealth


class PeerUrlsField(forms.CharField):
    """Peer URLs, separated by white space or commas, as a list without duplicates."""

    widget = forms.Textarea(
        {"class": "mono", "rows": 2, "spellcheck": "false", "placeholder": "http://10.0.0.4:2380"}
    )

    def __init__(self) -> None:
        text = "The URLs at which the other members reach this member, one per line."
        super().__init__(label="Peer addresses", max_length=4000, help_text=text)

    def clean(self, value: str) -> list[str]:
        """Split `value` into URLs. Raises `ValidationError` if there is none or one is invalid."""
        urls = list(dict.fromkeys(super().clean(value).replace(",", " ").split()))
        if problem := bad_peer_urls(urls):
            raise forms.ValidationError(problem)
        return urls


class NameField(forms.CharField):
    """The name of a new member."""

    widget = CodeInput

    def __init__(self, **options: Any) -> None:
        super().__init__(max_length=200, **options)

    def validate(self, value: str) -> None:
        super().validate(value)
        if problem := bad_name(value):
            raise forms.ValidationError(problem)


class MemberForm(Form):
    """Names the member that a change applies to, by its hexadecimal ID."""

    member = forms.CharField(widget=forms.HiddenInput)


class UpdateForm(MemberForm):
    peer_urls = PeerUrlsField()


class RemoveForm(MemberForm):
    reason = forms.CharField(max_length=500, help_text="For the audit log.")


class AddForm(Form):
    name = NameField(required=False, help_text="Used in the command that starts the member.")
    peer_urls = PeerUrlsField()
    kind = forms.ChoiceField(
        label="Join as",
        required=False,
        choices={"learner": "Learner: catches up before it votes", "voter": "Voter: votes at once"},
    )


class StartForm(MemberForm):
    """The name and client address to put into the command that starts a new member."""

    name = NameField(required=False)
    client_url = forms.CharField(
        label="Client address", required=False, max_length=400, widget=CodeInput
    )

    def clean_client_url(self) -> str:
        """Return the URL, which may be empty. Raises `ValidationError` if it is invalid."""
        url: str = self.cleaned_data["client_url"]
        problem = bad_peer_urls([url]) if url else None
        if problem:
            raise forms.ValidationError(problem)
        return url


def health_of(request: ConsoleRequest) -> Health:
    return sampler.poll(request.cluster).health


def members_of(health: Health) -> list[Member]:
    return [row.member for row in health.rows]


def row_of(request: ConsoleRequest, health: Health) -> MemberHealth | None:
    """Return the health of the member whose hexadecimal ID is in the request, or None."""
    member_id = MemberForm.previewed(request)["member"].value()
    return next((row for row in health.rows if member_id and row.member.hex_id == member_id), None)


def with_member(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view so that it also gets the cluster's health and the requested member. If there
    is no such member, `no_such_member` responds instead."""

    @wraps(view)
    def wrapper(request: ConsoleRequest) -> HttpResponse:
        health = health_of(request)
        row = row_of(request, health)
        return no_such_member(request, health) if row is None else view(request, health, row)

    return wrapper


def no_such_member(request: ConsoleRequest, health: Health) -> HttpResponse:
    """Return an error page if the members are unknown. Otherwise raise `AlreadyDone`."""
    if health.has_member_list:
        notice = "That member isn't in the cluster. It may have been removed."
        raise AlreadyDone(notice, reverse("overview", args=[request.cluster.slug]))
    text = f"The member list can't be read. {health.findings[0].summary}"
    return plain(request, "Member not available", text, 503)


def next_cluster_page(request: ConsoleRequest) -> str:
    """Return the request's `next` parameter if it is the path of a cluster's page, or else ""."""
    path = next_path(request)
    return path if path.startswith(f"{reverse('home')}c/") else ""


def return_url(request: ConsoleRequest) -> str:
    return next_cluster_page(request) or reverse("overview", args=[request.cluster.slug])
