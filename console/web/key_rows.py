"""The rows of the key list and the tree, as template tags.

A page has up to 200 rows. As templates they took more than half of its processor time
(`make bench-console`), so they are formatted here. All text must pass through `escape`.
"""

from __future__ import annotations

from collections.abc import Mapping
from html import escape

from django import template
from django.template import Context
from django.utils.safestring import SafeString, mark_safe
from django.utils.text import capfirst

from console.domain.byte_size import bytesize
from console.domain.byte_text import show
from console.domain.keys.tree import Node
from console.domain.records import Key
from console.domain.values.value_summary import summary_of
from console.monitoring.authors import Change
from console.web.template_tags import age, key_name, key_url, num, path_id, prefix_url, summary_html

register = template.Library()


@register.simple_tag
def changed(changes: Mapping[int, Change], revision: int) -> SafeString:
    """The time and author of a revision."""
    change = changes.get(revision) or Change(None, None)
    if change.precision == "unknown":
        text = '<span class="muted">Unknown</span>'
    else:
        text = escape(age(change.seconds_ago) if change.is_close else change.short_text)
    if change.author:
        text += f' by <b data-fact="author">{escape(change.author)}</b>'
    title = escape(f"{capfirst(change.time_text)}, revision {revision}")
    return mark_safe(
        f'<span class="changed" data-time="{change.precision}" title="{title}">{text}</span>'
    )


@register.simple_tag(takes_context=True)
def key_row(context: Context, item: Key) -> SafeString:
    """A row of the list. If the key was read without its value, value and size are left out."""
    name, url = escape(show(item.key)), escape(key_url(context, context["cluster"], item.key))
    lease = f' <span class="chip info" title="Lease {item.lease_hex}">Lease</span>'
    value = size = ""
    if item.value is not None:
        about = summary_of(item.value, item.key)
        text = summary_html(about) if item.value else '<span class="none">Empty</span>'
        label = f' data-type="{about.label}"' if item.value and about.label else ""
        value = f'<td class="value"{label}>{text}</td>'
        size = f'<td class="n muted">{bytesize(len(item.value))}</td>'
    return mark_safe(
        f'<tr id="{path_id(item.key)}-row" data-revision="{item.mod_revision}"><td class="pick">'
        f'<input type="checkbox" form="selection" name="key" value="{name}" '
        'autocomplete="off" '  # or the Back button restores the selection by position
        f'aria-label="Select {name}"></td>\n'
        f'<th scope="row"><a class="mono" href="{url}" title="{name}" aria-label="{name}">'
        f"{key_name(item.key, context['folder'])}</a>{lease if item.lease else ''}</th>\n{value}\n"
        f'<td class="when">{changed(context["changes"], item.mod_revision)}</td>\n{size}</tr>'
    )


@register.simple_tag(takes_context=True)
def tree_row(
    context: Context, node: Node, level: int, is_current: bool = False, is_open: bool = False
) -> SafeString:
    """A row of the tree. The caller closes its `li`, after the rows of an open folder."""
    name = escape(show(node.name)) or '<i data-state="same-name">(same name)</i>'
    if node.is_folder:
        url, group = prefix_url(context, context["cluster"], node.path), path_id(node.path)
        state = f'true" aria-owns="{group}' if is_open else "false"
        attributes = f' aria-expanded="{state}" data-group="{group}"'
        chip = '<span class="chip" title="A key with this exact name also exists">Key</span>\n'
        count = "…" if node.count is None else num(node.count)
        details = f'{chip if node.key else ""}<span class="cnt">{count}</span>'
    else:
        url, attributes = key_url(context, context["cluster"], node.path), ""
        details = '<span class="chip info">Lease</span>' if node.key and node.key.lease else ""
    classes = "mono" + " folder" * node.is_folder + " current" * is_current
    attributes += ' aria-current="true"' * is_current
    row_id = f"{path_id(node.path)}-{'folder' if node.is_folder else 'key'}"
    return mark_safe(
        f'<li role="none" id="{row_id}" data-path="{escape(show(node.path))}">'
        f'<a role="treeitem" class="{classes}" href="{escape(url)}" aria-level="{level}"'
        f'{attributes}><span class="tw" aria-hidden="true"></span>'
        f'<span class="nm">{name}</span>\n{details}</a>'
    )
