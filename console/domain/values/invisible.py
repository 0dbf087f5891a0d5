"""Marks characters of a value that look like nothing, or like an ordinary space."""

from __future__ import annotations

import re

MARKS_MAX = 10_000
"""Limits the size of a page."""

_INVISIBLE = re.compile(
    r"(?P<cr>\r)"
    r"|(?P<trailing>(?<![ \t])[ \t]++(?=(?:</?mark>|</span>|\r)*+$))"
    r"|(?P<blank>[\xa0\u034f\u115f\u1160\u1680\u2000-\u200a\u202f\u205f\u2800\u3000\u3164\uffa0])",
    re.MULTILINE,
)


def mark_invisible(html: str) -> str:
    """Wrap carriage returns, trailing spaces and unusual blanks of escaped text in elements that
    the stylesheet makes visible. The text is unchanged, so it can be copied."""
    return _INVISIBLE.sub(_mark, html, count=MARKS_MAX)


def _mark(match: re.Match[str]) -> str:
    text = match[0]
    if match["trailing"]:
        return f'<span class="trailing" title="Trailing whitespace">{text}</span>'
    if match["cr"]:  # an HTML parser drops a literal carriage return
        return '<span class="invisible" data-name="CR">&#13;</span>'
    return f'<span class="invisible" data-name="U+{ord(text):04X}">{text}</span>'
