"""The template tags and filters that all pages can use. They format keys, values, numbers and
times, render form fields, and build URLs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence, Sized
from datetime import UTC, datetime
from hashlib import sha256
from itertools import islice
from typing import Any

from django import template
from django.forms import BoundField, FileInput
from django.forms.utils import flatatt
from django.template import Context
from django.template.defaultfilters import pluralize, stringfilter
from django.urls import reverse
from django.utils.html import escape, format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe
from django.utils.timezone import localtime

from console.cluster_api import Reader
from console.cluster_api.identity import describe_user
from console.cluster_api.limited_reader import LimitedReader
from console.domain.byte_size import bytesize
from console.domain.byte_text import describe_range, show
from console.domain.cluster.verdict import Verdict
from console.domain.history.timeline import TimelineEntry
from console.domain.keys.search import Excerpt
from console.domain.values import masking
from console.domain.values.decoders import Decoded, arrows_in_order, visible
from console.domain.values.diff import Row
from console.domain.values.invisible import mark_invisible
from console.domain.values.value_summary import Summary, summary_of
from console.equivalents.command import Command
from console.jobs.transfer.outcome import move_at
from console.models import Cluster, Job
from console.monitoring.alerts import console_verdict
from console.monitoring.authors import Change, changes_of
from console.monitoring.recorder import leader_tenure
from console.monitoring.summary import endpoints_to_add, last_poll, verdict_of
from console.web import key_urls
from console.web.confirmation import typed_name
from console.web.forms import Form, is_never_shown
from console.web.help import guide_url
from console.web.icons import PATHS
from console.web.visibility import may_open
from kvserver import guides
from kvserver.admin.health.facts import Server
from kvserver.admin.health.model import Health
from kvserver.admin.permissions import Writable
from kvserver.admin.values.value_diff import HIDDEN_CHANGE, Difference
from kvserver.client.key_ranges import KeyRange, after
from kvserver.platform.times import format_age

register = template.Library()
register.filter(bytesize)
register.filter(show)
register.filter(endpoints_to_add)
register.filter("shell_word", stringfilter(shlex.quote))
register.filter("interval", describe_range)


@register.inclusion_tag("_field.html")
def field(bound: BoundField, **options: Any) -> dict[str, Any]:
    """Render a form's field with its label, help and error. The options are `label`, `help`,
    `optional`, and `class` for the enclosing element; any others are attributes of the input."""
    bound.help_text = options.pop("help", bound.help_text)
    context = {name: options.pop(name, "") for name in ("label", "optional", "class")}
    context["label"] = context["label"] or bound.label
    return context | {
        "field": bound,
        "help": bound.help_text,
        "input": control(bound, **options),
        "is_emptied": bound.form.is_bound and is_never_shown(bound.field) and bool(bound.data),
        "is_file": isinstance(bound.field.widget, FileInput),
    }


@register.simple_tag
def control(bound: BoundField, **attributes: Any) -> SafeString:
    """Render only the input of a form's field. The template must show the field's error in an
    element with the ID `<name>_error`.

    If the form has errors, only its invalid inputs ask for the focus. The browser gives the focus
    to the first of them."""
    if bound.form.errors:
        attributes["autofocus"] = bool(bound.errors)
    return bound.as_widget(attrs=attributes)


register.filter(typed_name)


@register.simple_tag(takes_context=True)
def confirmed(context: Context, form: Form) -> SafeString:
    """Render the CSRF token and the values of a previewed form as hidden fields, so that the
    confirmation submits the same values (web/forms.py)."""
    pairs = [("csrfmiddlewaretoken", context.get("csrf_token")), *form.confirmed_values()]
    return format_html_join("", '<input type="hidden" name="{}" value="{}">', pairs)


def highlight(found: Excerpt, is_value: bool = False) -> SafeString:
    """The text around a match, with the match marked. The lines of a value are joined."""

    def part(data: bytes) -> str:
        if is_value:
            data = re.sub(rb"\r?\n\s*", b" ", data)
        # The added characters keep `show` from escaping leading and trailing spaces.
        return show(b"|" + data + b"|")[1:-1]

    return format_html(
        "{}{}<mark>{}</mark>{}{}",
        "…" if found.is_cut_before else "",
        part(found.before),
        part(found.hit),
        part(found.after),
        "…" if found.is_cut_after else "",
    )


@register.filter
def path_id(path: bytes) -> str:
    """Return an HTML id for a key or folder. Related elements add a suffix, such as `-row`."""
    return f"t{sha256(path).hexdigest()[:16]}"


@register.filter
def value_html(value: Decoded | str) -> SafeString:
    """The content of a <pre> for a decoded value or a text, with its invisible characters
    marked."""
    html = escape(value) if isinstance(value, str) else value.html or escape(value.text)
    if html.startswith("\n"):
        html = f"\n{html}"  # an HTML parser drops the first newline of a <pre>
    return mark_safe(mark_invisible(html))


@register.filter
def diff_line(row: Row) -> SafeString:
    """A line of a diff, with its changed words and invisible characters marked."""
    html = ""
    at = 0
    for start, end in row.changed:
        html += f"{escape(row.text[at:start])}<mark>{escape(row.text[start:end])}</mark>"
        at = end
    return mark_safe(mark_invisible(html + escape(row.text[at:])))


@register.filter
def difference_html(difference: Difference, characters_max: int) -> SafeString:
    """A changed field or changed words, such as `spec.replicas: 3 → 5`."""

    def shown(text: str) -> SafeString:
        if len(text) > characters_max:
            text = text[:characters_max] + "…"
        return value_html(visible(text.replace("\r", "␍").replace("\n", "↵")))

    old = shown(difference.old)
    new = shown(difference.new)
    if difference.is_hidden:
        change = format_html('<span class="remark">{}</span>', HIDDEN_CHANGE)
    elif old and new:
        change = format_html('<bdi dir="ltr"><del>{}</del> → <ins>{}</ins></bdi>', old, new)
    elif new:
        change = format_html('<ins class="alone">{}</ins>', new)
    else:
        change = format_html('<del class="alone">{}</del>', old)
    path = format_html("<b>{}:</b> ", visible(difference.path)) if difference.path else ""
    lead = visible(difference.lead)
    trail = visible(difference.trail)
    return format_html("{}{}{}{}", path, lead, change, trail)


register.filter(arrows_in_order)


@register.filter
def preview(value: bytes) -> SafeString:
    """A one-line description of a value, or its beginning."""
    return summary_html(summary_of(value))


@register.filter
def summary_html(summary: Summary) -> SafeString:
    trailing_space = " " if summary.has_trailing_space else ""
    return mark_safe(mark_invisible(escape(summary.text) + trailing_space))


@register.inclusion_tag("_reveal.html", takes_context=True)
def reveal_bar(context: Context) -> dict[str, Any]:
    """Render the bar that reveals or hides secrets. Put this tag after all values in a template,
    because it must know whether any value was masked."""
    request = context.get("request")
    state = masking.current()
    if request is None or request.method != "GET":
        return {}
    query = request.GET.copy()
    is_revealed = bool(query.pop("reveal", None)) and state.is_revealed
    if not is_revealed:
        query["reveal"] = "1"
    url = f"{request.path}?{query.urlencode(safe='/')}"
    return {"url": url, "is_revealed": is_revealed, "has_masked": state.has_masked}


@register.filter
def within(key: bytes, folder: bytes) -> str:
    """A key relative to a folder."""
    return show(key.removeprefix(folder) or key)


@register.simple_tag
def num(value: object) -> SafeString | str:
    """Render a number in groups of three digits. The gaps are made by CSS, so copying omits
    them."""
    if not isinstance(value, int):  # the template variable is missing
        return "–"
    digits = str(abs(value))
    head = len(digits) % 3 or 3
    groups = [digits[:head], *(digits[i : i + 3] for i in range(head, len(digits), 3))]
    if len(groups) == 1:
        return str(value)
    sign = "−" if value < 0 else ""
    spans = format_html_join("", "<i>{}</i>", ((group,) for group in groups))
    return format_html('<span class="num">{}{}</span>', sign, spans)


@register.filter
def with_nums(text: str) -> SafeString:
    """Render the numbers in a text such as "Create 1,000 keys" as `num` does."""
    pattern = r"\b\d{1,3}(?:,\d{3})+\b"
    return mark_safe(re.sub(pattern, lambda one: num(int(one[0].replace(",", ""))), escape(text)))


@register.simple_tag(takes_context=True)
def moving_job(context: Context, revision: int, change: Change | None = None) -> Job | None:
    """The job that moved keys at `revision`, if the account may see that job. The default for
    `change` comes from the template variable `changes`."""
    job = move_at(context["moves"], revision)
    return job if job and (change or context["changes"][revision]).is_by(job.account_name) else None


class Shortened(list[Any]):
    """The first items of a list. `omitted` is the number of the others."""

    omitted = 0


@register.simple_tag
def shorten(items: Sequence[Any] | None, count_max: int) -> Shortened:
    """Return the first items of a list, for a loop that is followed by `and_more`:

    {% shorten names 5 as shown %}{{ shown|join:", " }}{% and_more shown.omitted %}"""
    shown = Shortened(islice(items or (), count_max))
    shown.omitted = len(items or ()) - len(shown)
    return shown


@register.simple_tag
def and_more(items: Sized | int, noun: str = "", url: str = "", shown: int = 0) -> SafeString | str:
    """Render " and 3 more", or nothing if no item is left.

    `items` is a list or a number of items, of which `shown` are on the page. `noun` is a singular,
    as in "and 3 more keys", and `url` leads to the rest. Like every remark that a page omits
    something, the result has the attribute `data-incomplete`."""
    omitted = (items if isinstance(items, int) else len(items)) - shown
    if omitted <= 0:
        return ""
    text = format_html("{} more", num(omitted))
    if noun:
        text = format_html("{} {}{}", text, noun, pluralize(omitted))
    if url:
        text = format_html('<a href="{}">{}</a>', url, text)
    return format_html(' <span class="muted" data-incomplete>and {}</span>', text)


@register.filter
def duration(seconds: float | None) -> str:
    """Format a duration: 42 → 42 s, 192 → 3 min 12 s, 7500 → 2 h 05 min, 200000 → 2 d 7 h."""
    if seconds is None:
        return "–"
    left = int(seconds)
    if left < 60:
        return f"{left}\N{NO-BREAK SPACE}s"
    if left < 3600:
        return f"{left // 60}\N{NO-BREAK SPACE}min {left % 60:02d}\N{NO-BREAK SPACE}s"
    if left < 86400:
        return f"{left // 3600}\N{NO-BREAK SPACE}h {left % 3600 // 60:02d}\N{NO-BREAK SPACE}min"
    return f"{left // 86400}\N{NO-BREAK SPACE}d {left % 86400 // 3600}\N{NO-BREAK SPACE}h"


@register.filter
def duration_in_words(seconds: int) -> str:
    """Spell out a duration without rounding: 5400 → 1 hour 30 minutes."""
    parts = []
    for unit, size in (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1)):
        count, seconds = divmod(seconds, size)
        if count:
            parts.append(f"{count:,} {unit}{pluralize(count)}")
    return " ".join(parts)


@register.filter
def ago(seconds: float | None) -> str:
    """Format an age precisely: "now", "42 s ago", "3 min 12 s ago". None becomes "not seen"."""
    if seconds is None:
        return "not seen"
    return "now" if seconds < 3 else f"{duration(seconds)} ago"


@register.filter
def age(seconds: float | None) -> str:
    """How long ago something was, in one unit: 8 min ago, 5 h ago, 3 days ago. The text
    advances while the page is open (static/console.js)."""
    if seconds is None:
        return "never"
    amount = format_age(seconds).replace(" ", "\N{NO-BREAK SPACE}")
    text = "just now" if seconds < 60 else f"{amount} ago"
    return format_html('<span data-age="{}">{}</span>', int(seconds), text)


@register.filter
def per_second(rate: float) -> str:
    """Format a rate: 1284.2 → 1,284/s. Rates below 10 have one decimal."""
    return f"{rate:,.0f}/s" if rate >= 10 or rate == 0 else f"{rate:.1f}/s"


@register.simple_tag
def cluster_state(cluster: Cluster) -> Verdict:
    """Return a cluster's last known health as a `Verdict`, without polling its members."""
    return verdict_of(cluster, last_poll(cluster))


register.simple_tag(console_verdict)
register.simple_tag(may_open)


@register.filter
def may_run_etcd(cluster: Cluster) -> bool:
    """Whether any member may be running etcd. False only if the last poll found only Keydeck."""
    poll = last_poll(cluster)
    return poll is None or Server.ETCD in poll.servers()


@register.simple_tag
def leader_tenure_suffix(cluster: Cluster, health: Health) -> str:
    """Return a space and how long the leader has led, such as " for 6 d"; "" if unknown."""
    return f" {leader_tenure(cluster, health)}".rstrip()


@register.filter
def unix_time(second: int) -> str:
    """Format a Unix time as a date and time in the user's zone."""
    return f"{localtime(datetime.fromtimestamp(second, UTC)):%Y-%m-%d %H:%M:%S}"


@register.simple_tag
def revision_time_text(cluster: Cluster, revision: int) -> str:
    """Describe when a revision was written; empty if that is unknown."""
    change = changes_of(cluster, [revision])[revision]
    return "" if change.precision == "unknown" else f"written {change.time_text}"


@register.filter
def milliseconds(seconds: float | None) -> str:
    if seconds is None:
        return "–"
    return f"{seconds * 1000:.1f}\N{NO-BREAK SPACE}ms"


VIEW_OPTION_PAGES = {"key", "key_raw", "key_history", "key_revisions"}
"""Links to these pages keep the key browser's view options, such as the folder separator."""


@register.simple_tag(takes_context=True)
def key_url(
    context: Context, cluster: Cluster, key: bytes, view: str = "key", **more: object
) -> str:
    """The URL of a page about a key. `more` are query parameters; empty ones are left out.
    A trailing underscore is removed from their names, so `as_="hex"` becomes `as=hex`."""
    view_options = context.get("view_options")
    params = view_options.params() if view_options and view in VIEW_OPTION_PAGES else {}
    params |= {name.rstrip("_"): value for name, value in more.items()}
    nonempty = {name: value for name, value in params.items() if value}
    return key_urls.key_url(cluster, key, view, **nonempty)


@register.simple_tag(takes_context=True)
def prefix_url(context: Context, cluster: Cluster, prefix: bytes) -> str:
    return key_urls.list_url(cluster, prefix, view_options=context.get("view_options"))


@register.simple_tag(takes_context=True)
def url_in_cluster(context: Context, other: Cluster) -> str:
    """Return the URL of the current page's key or folder in the cluster `other`. Outside the key
    pages, or if `other` is the current cluster, return the URL of that cluster's overview."""
    if context.get("section") != "keys" or other == context["cluster"]:
        return key_urls.page_url(other, "overview")
    if context.get("key"):
        return key_urls.key_url(other, context["key"])
    prefix = context.get("prefix")
    return key_urls.list_url(other, prefix if isinstance(prefix, bytes) else b"")


@register.simple_tag(takes_context=True)
def export_url(context: Context, kind: str) -> str:
    """The URL that exports the listed keys in the format `kind`."""
    path = reverse("export_keys", args=[context["cluster"].slug])
    params = context["view_options"].params()
    view_options = {name: value for name, value in params.items() if name != "sep"}
    return key_urls.query_url(path, prefix=show(context["prefix"]), format=kind, **view_options)


@register.simple_tag
def icon(name: str) -> SafeString:
    """Render the SVG icon `name`. It is decorative, so it needs a text label next to it."""
    return format_html(
        '<svg class="icon" viewBox="0 0 16 16" aria-hidden="true" focusable="false">{}</svg>',
        mark_safe(PATHS[name]),
    )


@register.simple_block_tag
def banner(content: SafeString, level: str, **attributes: object) -> SafeString:
    """Render the enclosed text with a warning icon. `level` is "warn" or "danger". The other
    arguments are HTML attributes, with `data_state` for `data-state`."""
    html = flatatt({name.replace("_", "-"): value for name, value in attributes.items()})
    return format_html(
        '<div class="banner {}"{}>{}<p>{}</p></div>', level, html, icon("warn"), content
    )


@register.simple_block_tag
def table(content: SafeString, label: str, classes: str = "", **attributes: object) -> SafeString:
    """Render the enclosed rows as a table in a region that the keyboard can scroll. `classes`
    belong to the table, and the other HTML attributes to the region."""
    usual = {"class": "panel scroll", "role": "region", "aria-label": label, "tabindex": "0"}
    region = flatatt(usual | attributes)
    return format_html('<div{}><table class="{}">{}</table></div>', region, classes, content)


@register.simple_tag(takes_context=True)
def etcd_user(context: Context) -> str:
    """The connection's etcd user at the start of a sentence: "The etcd user bea"."""
    return describe_user(context["request"].cluster)


@register.filter
def may_restore(writable: Writable, entry: TimelineEntry) -> bool:
    """Whether the etcd user may write any key that a revision has changed."""
    if entry.count > len(entry.sample):
        return writable.overlaps(KeyRange(entry.first, after(entry.last)))
    return any(event.key in writable for event in entry.sample)


@register.filter
def reads_too_much(command: object, reader: Reader) -> bool:
    """Whether a displayed command covers keys that the page has left out for a limited user."""
    if not isinstance(reader, LimitedReader) or not isinstance(command, Command):
        return False
    requested = filter(None, (call.keys for call in command.calls))
    return not all(any(span.covers(keys) for span in reader.spans) for keys in requested)


@register.filter
def may_change_folder(writable: Writable, keys: KeyRange) -> bool:
    return writable.allows_preview(keys)


@register.simple_tag(takes_context=True)
def under(context: Context, keys: KeyRange) -> SafeString | str:
    """A range in a sentence: `under /config/`, with the exact interval as a tooltip."""
    if keys.is_everything:
        reader = getattr(context.get("request"), "reader", None)
        return "in your ranges" if isinstance(reader, LimitedReader) else "in the whole cluster"
    start = show(keys.start)
    end = show(keys.end) if keys.has_end else "∞"
    if keys.is_prefix:
        return format_html('under <code title="[{}, {})">{}</code>', start, end, start)
    return format_html("in <code>[{}, {})</code>", start, end)


@register.filter
def shorten_middle(name: str, length_max: int) -> SafeString | str:
    """Shorten a long name in the middle, because host names can differ at either end. The full name
    is shown as a tooltip."""
    if len(name) <= length_max:
        return name
    end_length = length_max // 3
    start = name[: length_max - end_length - 1].rstrip(".")
    return format_html('<span title="{}">{}…{}</span>', name, start, name[-end_length:])


@register.filter
def words(text: str) -> list[str]:
    return text.split()


@register.filter
def undo_url(tags: str) -> str:
    """Extract the URL of the Undo button from the tags of a Django message."""
    for tag in tags.split(" "):
        if tag.startswith("undo:"):
            return tag.removeprefix("undo:")
    return ""


@register.filter
def code_spans(text: str) -> SafeString:
    """Show each part of a text that is between backticks as code."""
    return mark_safe(re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text)))


@register.filter
def finding_guide(finding_id: str) -> str:
    """The address of the guide's section about a finding or a kind of alert."""
    return guide_url(guides.for_finding(finding_id))
