"""The list of guides, and one guide."""

from __future__ import annotations

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import render

from console.pages.guides.rendering import to_html
from console.web.access import Who, allow
from kvserver import guides


@allow(Who.SIGNED_IN)
def index(request: HttpRequest) -> HttpResponse:
    listed = {topic: _outline(guides.sections(path)) for topic, path in guides.topics().items()}
    context = {"title": "Guides", "crumbs": [("Guides", None)], "guides": listed}
    return render(request, "guides/index.html", context)


@allow(Who.SIGNED_IN)
def guide(request: HttpRequest, topic: str) -> HttpResponse:
    path = guides.topics().get(topic)
    if path is None:
        raise Http404("There is no such guide.")
    whole, *parts = _outline(guides.sections(path))
    context = {
        "title": whole.title,
        "crumbs": [("Guides", "guides"), (whole.title, None)],
        "html": to_html(whole.text),
        "parts": parts,
    }
    return render(request, "guides/guide.html", context)


def _outline(sections: list[guides.Section]) -> list[guides.Section]:
    return [section for section in sections if section.level <= 2]
