"""Marks characters of a value that look like nothing, or like an ordinary space."""

from __future__ import annotations

import re

MARKS_MAX = 10_000
"""The maximum number of marks in one text. Each mark adds an HTML element to the page."""

_INVISIBLE = re.compile(
    r"(?P<cr>\r)"
    # Spaces and tabs at the end of a line. Highlighting tags and carriage returns may follow them.
    r"|(?P<trailing>(?<![ \t])[ \t]++(?=(?:</?mark>|</span>|\r)*+$))"
    r"|(?P<blank>[\xa0\u034f\u115f\u1160\u1680\u2000-\u200a\u202f\u205f\u2800\u3000\u3164\uffa0])",
    re.MULTILINE,
)


def mark_invisible(html: str) -> str:
    """Mark the carriage returns, trailing spaces and unusual spaces in `html`, an escaped value.

    Each is wrapped in a <span> that the stylesheet makes visible. The characters themselves stay,
    so a user who copies the text gets the original."""
    return _INVISIBLE.sub(_mark, html, count=MARKS_MAX)


def _mark(match: re.Match[str]) -> str:
    text = match[0]
    if match["trailing"]:
        return f'<span class="trailing" title="Trailing whitespace">{text}</span>'
    if match["cr"]:  # an HTML parser drops a literal carriage return
        return '<span class="invisible" data-name="CR">&#13;</span>'
    return f'<span class="invisible" data-name="U+{ord(text):04X}">{text}</span>'
