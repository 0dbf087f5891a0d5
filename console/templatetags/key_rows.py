"""Template tags that render the rows of the key list and the key tree.

A page has up to 200 rows. Rendering them with Django templates took more than half of the page's
processor time (`make bench-console`), so their HTML is built in Python. Nothing is escaped
automatically here: all text must pass through `escape`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from html import escape

from django import template
from django.template import Context
from django.utils.safestring import SafeString, mark_safe
from django.utils.text import capfirst

from console.domain.byte_size import bytesize
from console.domain.byte_text import LONG_KEY_BYTES, show
from console.domain.keys.search import NO_EXCERPT, Excerpt
from console.domain.keys.tree import Node
from console.domain.records import Key
from console.domain.values.value_summary import LEFT_OUT, Summary, summary_of
from console.monitoring.authors import Change
from console.templatetags.console import (
    age,
    highlight,
    key_url,
    num,
    path_id,
    prefix_url,
    summary_html,
)

LINKED_KEY_BYTES_MAX = 16 * 1024
"""A longer key gets no link, because web servers refuse such long URLs."""
SHORTENED_KEY_BYTES = 200

register = template.Library()


@register.simple_tag
def changed(changes: Mapping[int, Change], revision: int) -> SafeString:
    """The time and author of a revision."""
    change = changes.get(revision) or Change(None, None)
    if change.precision == "unknown":
        text = '<span class="muted">Unknown</span>'
    else:
        text = age(change.seconds_ago) if change.is_precise else escape(change.short_text)
    if change.author:
        author = escape(change.author)
        address = f" from {escape(change.shown_address)}" if change.shown_address else ""
        text += f' <span class="author">by <b data-fact="author">{author}</b>{address}</span>'
    by = f", by {change.author}" if change.author else ""  # a narrow column may cut the name
    title = escape(f"{capfirst(change.time_text)}, revision {revision}{by}")
    return mark_safe(
        f'<span class="changed" data-time="{change.precision}" title="{title}">{text}</span>'
    )


@register.simple_tag(takes_context=True)
def key_row(context: Context, item: Key, match: Excerpt | None = None) -> SafeString:
    """A row of the list. If the key was read without its value, value and size are left out.
    `match` is a search result. It refers to the value if the value was read, else to the name."""
    name = escape(show(_shortened(item.key)))
    href = _href(item.key, partial(key_url, context, context["cluster"]))
    lease = f' <span class="chip info" title="Lease {item.lease_hex}">Lease</span>'
    value = size = ""
    label = _relative_name(item.key, context["folder"])
    if match and item.value is None and len(item.key) <= LONG_KEY_BYTES:
        label = highlight(match)
    if item.value is not None:
        about = (context.get("summaries") or {}).get(item.key)
        value = _value_cell(item.key, item.value, match, about, href)
        size = f'<td class="n muted">{bytesize(len(item.value))}</td>'
    return mark_safe(
        f'<tr id="{path_id(item.key)}-row" data-revision="{item.mod_revision}"><td class="pick">'
        f'<input type="checkbox" form="selection" name="key" value="{escape(show(item.key))}" '
        'autocomplete="off" '  # or the Back button restores the selection by position
        f'aria-label="Select {name}"></td>\n'
        f'<th scope="row"><a class="mono"{href} title="{name}" aria-label="{name}">'
        f'<span class="name"><bdi dir="ltr">{_wrappable(label)}</bdi></span></a>'
        f"{lease if item.lease else ''}</th>\n{value}\n"
        f'<td class="n muted revision">{num(item.mod_revision)}</td>\n'
        f'<td class="when">{changed(context["changes"], item.mod_revision)}</td>\n{size}</tr>'
    )


def _shortened(name: bytes) -> bytes:
    if len(name) <= LONG_KEY_BYTES:
        return name
    half = SHORTENED_KEY_BYTES // 2
    return name[:half] + "…".encode() + name[-half:]


def _href(path: bytes, url_of: Callable[[bytes], str]) -> str:
    return f' href="{escape(url_of(path))}"' if len(path) <= LINKED_KEY_BYTES_MAX else ""


def _relative_name(key: bytes, folder: bytes) -> str:
    """The HTML of a key's name within `folder`, with its subfolders dimmed."""
    name = _shortened(key.removeprefix(folder) or key)
    cut = 0 if name.endswith(b"/") else name.rfind(b"/") + 1
    return f'<span class="dir">{escape(show(name[:cut]))}</span>{escape(show(name[cut:]))}'


@register.filter
def wrappable_name(key: bytes) -> SafeString:
    return mark_safe(_wrappable(escape(show(key))))


def _wrappable(html: str) -> str:
    """Let the HTML of a key's name wrap after each slash, instead of inside a word."""
    return re.sub("(?<!<)/", "/<wbr>", html)


def _value_cell(
    key: bytes, value: bytes, match: Excerpt | None, about: Summary | None, href: str
) -> str:
    if not value:
        return '<td class="value"><span class="none">Empty</span></td>'
    if match and match is not NO_EXCERPT:
        return f'<td class="value">{highlight(match, is_value=True)}</td>'
    about = LEFT_OUT if match else about or summary_of(value, key)
    if about.is_left_out:
        link = f'<a{href} data-state="not-previewed" data-incomplete>Show the value</a>'
        return f'<td class="value">{link}</td>'
    label = f' data-type="{about.label}"' if about.label else ""
    return f'<td class="value"{label}>{summary_html(about)}</td>'


@register.simple_tag(takes_context=True)
def tree_row(
    context: Context, node: Node, level: int, is_current: bool = False, is_open: bool = False
) -> SafeString:
    """Render a row of the key tree, without the closing `</li>`. The template must add that tag,
    after the rows of the folder's content if the folder is open."""
    name = escape(show(_shortened(node.name))) or '<i data-state="same-name">(same name)</i>'
    if node.is_folder:
        href = _href(node.path, partial(prefix_url, context, context["cluster"]))
        group = path_id(node.path)
        if is_open:
            attributes = f' aria-expanded="true" aria-owns="{group}" data-group="{group}"'
        else:
            attributes = f' aria-expanded="false" data-group="{group}"'
        chip = '<span class="chip" title="A key with this exact name also exists">Key</span>\n'
        count = "…" if node.count is None else num(node.count)
        details = f'{chip if node.key else ""}<span class="cnt">{count}</span>'
    else:
        href = _href(node.path, partial(key_url, context, context["cluster"]))
        attributes = ""
        details = '<span class="chip info">Lease</span>' if node.key and node.key.lease else ""
    classes = "mono folder" if node.is_folder else "mono"
    if is_current:
        classes += " current"
        attributes += ' aria-current="true"'
    path = escape(show(node.path if href else _shortened(node.path)))
    row_id = f"{path_id(node.path)}-{'folder' if node.is_folder else 'key'}"
    return mark_safe(
        f'<li role="none" id="{row_id}" data-path="{path}">'
        f'<a role="treeitem" class="{classes}"{href} aria-level="{level}"'
        f'{attributes}><span class="tw" aria-hidden="true"></span>'
        f'<span class="nm">{name}</span>\n{details}</a>'
    )
