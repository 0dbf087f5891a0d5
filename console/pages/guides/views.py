"""Views that list the guides and render a guide's Markdown as HTML."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import render
from django.templatetags.static import static
from django.utils.safestring import SafeString, mark_safe
from markdown_it import MarkdownIt
from markdown_it.token import Token

from console.web.access import Who, allow
from console.web.help import guide_url
from kvserver import guides


@allow(Who.SIGNED_IN)
def index(request: HttpRequest) -> HttpResponse:
    listed = {topic: _outline(guides.sections(path)) for topic, path in guides.topics().items()}
    context = {"title": "Guides", "crumbs": [("Guides", None)], "guides": listed}
    return render(request, "guides/index.html", context)


@allow(Who.SIGNED_IN)
def guide(request: HttpRequest, topic: str) -> HttpResponse:
    """Show a guide. Raises `Http404` for an unknown topic."""
    path = guides.topics().get(topic)
    if path is None:
        raise Http404("There is no such guide.")
    whole_guide, *parts = _outline(guides.sections(path))
    context = {
        "title": whole_guide.title,
        "crumbs": [("Guides", "guides"), (whole_guide.title, None)],
        "html": to_html(whole_guide.text),
        "parts": parts,
    }
    return render(request, "guides/guide.html", context)


def _outline(sections: list[guides.Section]) -> list[guides.Section]:
    """Keep the section for the whole guide (`#`) and its main sections (`##`)."""
    return [section for section in sections if section.level <= 2]


def to_html(text: str) -> SafeString:
    """Render Markdown as HTML that the console's content security policy allows."""
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    tokens = markdown.parse(text)
    for token, following in pairwise(tokens):
        if token.type == "heading_open":
            token.attrSet("id", guides.anchor_of(following.content))
        if "right" in str(token.attrs.pop("style", "")):
            token.attrSet("class", "n")  # the CSS class of right-aligned numbers
        if token.type == "th_open" and not following.content:
            token.attrSet("aria-hidden", "true")
        if token.children:
            token.children = list(_with_console_urls(token.children))
    html: str = markdown.renderer.render(tokens, markdown.options, {})
    # Let wide tables and examples scroll. `tabindex` allows scrolling with the keyboard.
    return mark_safe(
        html.replace("<pre>", '<pre class="panel scroll" tabindex="0">')
        .replace("<table>", '<div class="panel scroll" tabindex="0"><table>')
        .replace("</table>", "</table></div>")
    )


def _with_console_urls(tokens: Sequence[Token]) -> Iterator[Token]:
    """Point links and images to the console's URLs.

    A link to a file that isn't installed becomes plain text."""
    address = ""
    for token in tokens:
        if token.type == "image":
            token.attrSet("src", static(f"guides/{PurePosixPath(str(token.attrs['src'])).name}"))
        elif token.type == "link_open":
            address = _console_url(str(token.attrs["href"]))
            token.attrSet("href", address)
        if address or token.tag != "a":
            yield token


def _console_url(target: str) -> str:
    """Return the URL for a link in a guide, or "" if the linked file isn't installed."""
    parts = urlsplit(target)
    if parts.scheme or not parts.path:
        return target
    path = PurePosixPath(parts.path)
    is_guide = path.stem in guides.topics() and path.parent.name not in ("spec", "reference")
    return guide_url(f"{path.stem}#{parts.fragment}") if is_guide else ""
