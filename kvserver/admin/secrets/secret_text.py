"""Finds secrets in text that isn't parsed: INI, TOML, XML, templates, comments and strings.

A secret is recognized by its form, such as a private key, or by the name in front of it. After a
name, the secret is the value and the block that is indented below it. If the value's quote or
bracket is never closed, the secret is the rest of the text. All searches take linear time.

The patterns repeat a group with `(?>(?:…)*)`, because early releases of Python 3.11 get `(?:…)*+`
wrong."""

from __future__ import annotations

import re
from collections.abc import Iterator

from kvserver.admin.secrets import secret_names
from kvserver.admin.secrets.secret_names import COLLECTION, WEAK_WORDS, WORD

Span = tuple[int, int]
"""The start and the end of a secret in a text."""

LINE_START_BYTES_MAX = 300
"""How far the start of a name's line is searched for."""
DIRECTIVES_MAX = 50
"""How many lines of a template's directives may separate two lines of a block."""

_HASH_STARTS = b"$apr1$ $2a$ $2b$ $2y$ $5$ $6$ $y$ $argon2 {SHA} {SSHA}".split()
TOKEN_STARTS = _HASH_STARTS + (
    b"eyJhbGci|ghp_|gho_|ghu_|ghs_|ghr_|github_pat_|glpat-|xoxa-|xoxb-|xoxp-|xoxs-|sk_live_"
    b"|rk_live_|hvs.|AKIA|Bearer |hooks.slack.com/"
).split(b"|")
_TOKEN_START = re.compile(b"|".join(map(re.escape, TOKEN_STARTS)))
_TOKEN = re.compile(
    rb"(?P<secret>(?:%b)(?:(?:(?<=[$}])|(?<=argon2))[\w.+/=$,]{12,}+"
    rb"|(?!(?<=AKIA)\w{0,15}[a-z+/\r\n=])[\w.+/=-]{16,}+))" % _TOKEN_START.pattern
)
"""Matches a password hash or a token. The ID of an AWS key has only capitals and digits, unlike
base64 that has AKIA by chance."""
_PRIVATE_KEY = re.compile(
    rb"-----BEGIN [A-Z ]{0,20}PRIVATE KEY(?: BLOCK)?-----\s{0,80}+"
    rb"""(?P<secret>(?:[^"'\s-]++|(?!\s{0,80}+-----)[\s-])+)"""
)
URL_PASSWORD = re.compile(
    rb"""://(?P<user>[^\s:/@"]{0,200}+:)?
        (?P<secret>(?(user)(?:[^\s/"]{1,300} | (?!\d++[/,?]|[\w:]{0,40}+\])[^\s"@]{1,300}+)
                          |(?:(?<=http://)|(?<=https://))(?=[A-Za-z_-]{0,200}+\d)[\w-]{12,200}+))
        (?(user)(?=@)|(?=:?@))""",
    re.VERBOSE,
)
"""Matches the password in a URL, or a token that replaces the user. A password may contain a slash,
unless it begins like a port or like the rest of an IPv6 address."""
_ADDRESS_PASSWORD = re.compile(
    rb"""(?<![\w./:@-])(?!(?:e?mail|mailto|sips?|xmpp|acct|npm|group|serviceAccount):)
        [\w.-]{1,100}+:(?!//|\d*+/(?![^\s"@]{0,100}+@(?:tcp[46]?|unix)\())
        (?:(?P<secret>[^\s"]+)(?=@(?!sha\d++:)[\w\[(/])
          |[^\s"]*)   # skips the word, which would otherwise be searched again after each colon""",
    re.IGNORECASE | re.VERBOSE,
)
"""The password in `user:PASSWORD@host`. Email addresses with a label, and images with a digest,
have the same form and are excluded."""

_NAME = re.compile(
    rb"""(?P<name>%b (?:[\w.\[-][\w.-]{0,100}+(?:(?<=\d)\])?)?) (?P<quote>\\?["'])?
        (?:(?:(?:\s{1,80}+(?:\#|type:)[^\n:=]{0,200}+){0,5} [,\s]{1,80}+   # name: TOKEN, value: x
              | </\w{1,9}>\s{0,80}+<) \\?["']?value\\?["']?)?
        (?P<separator> [ \t]{0,80}+ (?: := | => | :(?!:) | =(?!=(?![^\s"'<])) ) [ \t]{0,80}+
                     | (?>(?:\ [\w:-]{1,40}+="[^"<>]{0,200}+"){0,9})> | \] | [ \t]{1,80}+
                     | (?P<next_item> `?,\s{0,80}+ | \r?\n[ ]{0,80}+-[ ] ) )"""
    % WORD,
    re.IGNORECASE | re.VERBOSE,
)
_VALUE_BEFORE_NAME = re.compile(
    rb"""value: (?=(?P<value>.{0,300}+)\n {0,80}+name: ["']?(?P<name>[\w.-]{1,100}+))"""
)
_SECRET_KIND = re.compile(rb"""kind\\?["']? ?: ?\\?["']?Secret\\?["']?(?![^,}\s])""")
_SECRET_DATA = re.compile(rb"""(?<![\w.-])(?:stringD|d)ata\\?["']? ?: *+""")
_SECTION_LINE = re.compile(
    rb"""^[ \t]*+(?:(?P<header>\[[^\n,=]*\])[ \t]*+(?:[#;].*+)?\r?$
                  |[^\n=:]*+[=:][ \t]*+|(?=[^\s#;]))""",
    re.MULTILINE | re.VERBOSE,
)
_ANCHOR = re.compile(rb"&(?<![^\s\[{,]&)(?P<name>[\w-]++)[ \t]*+")
_ALIAS = re.compile(rb"\*(?P<name>[\w-]++)")

_SHORT_VALUE = re.compile(
    rb"""(?P<quote>\\?["'])?(?P<value>[^\r\n]{1,200}?)
        (?(quote)(?P=quote)|(?=[,;}](?!\w)|[<\r\n]|\ +\#|[,;\ &]\w[\w\ ]{0,40}[=:]|\Z))""",
    re.VERBOSE,
)
_REFERENCE = re.compile(
    rb"""(?:\{|\r?\n)[\s{]{0,200}+["']?(?:secretName|defaultMode|items|optional|mode)["']?:"""
)
"""Matches the start of a Kubernetes mapping that has the name of a secret, but contains none."""
_QUOTED = re.compile(
    rb"""  "{3} ((?>(?:\\.|(?!"{3}).)*)) (?:"{3})?
         | '{3} ((?>(?:(?!'{3}).)*))     (?:'{3})?
         | \\"  ((?>(?:(?!\\").)*))      (?:\\")?
         | "    ((?>(?:[^"\\]++|\\.?)*)) "?
         | '    ((?>(?:[^']++|'{2})*))   '?""",
    re.DOTALL | re.VERBOSE,
)
_BRACKET = re.compile(rb"""[][{}()]|\\.|"(?>(?:[^"\\\n]|\\.)*)"|'[^'\n]*+'|\s#.*""")
_HERE_DOCUMENT = re.compile(
    rb"""<<[-~]?["']?(?P<tag>\w++)["']?\r?\n(?>(?:(?![ \t]*+(?P=tag)\b).*+\n?)*)"""
)
_ELEMENT_TEXT = re.compile(rb"(?>(?:<!\[CDATA\[.*?(?:\]\]>|\Z)|[^<]++)*)", re.DOTALL)
_DIRECTIVE_VALUE = re.compile(
    rb"""(?:(?P<quote>["'`])(?P<quoted>(?>(?:\\.|(?!(?P=quote)).){1,4000}))(?P=quote)
          | (?P<word>[^\s"';{$][^\s;]{0,4000}+))
        (?:(?P<semicolon>(?:\ always)?;(?(word)(?=[ \t]*+(?:[#}\r\n]|\Z))))
          | [ \t]*+(?P<line_end>(?=[\r\n]|\Z))?)""",
    re.VERBOSE,
)
_LINE = re.compile(rb"(?:[^\r\n\\]++|(?<!\S )\\\r?\n|(?<=[=:] )\\\r?\n|\\)*")
"""Matches the rest of a line, and the lines that a backslash joins to it."""
_PARAMETER = re.compile(
    rb"""(?:[^\r\n";&\\ ]++ | (?<!\ )\\\r?\n | \\
          | [;& ](?![a-z_]{3,40}+=[^=\s]) | "(?![,}\]]|\r?$))*""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)
"""Like `_LINE`, but ends before `;port=` or the end of a surrounding string."""


def has_hint(text: bytes) -> bool:
    """A quick first test that every text with a secret passes."""
    return b"@" in text or secret_names.has_hint(text) or _has_token_start(text)


def _has_token_start(text: bytes) -> bool:
    if len(text) <= secret_names.SHORT_TEXT_BYTES:
        return bool(_TOKEN_START.search(text))
    return secret_names.contains_any(text, TOKEN_STARTS)


def find_secrets(text: bytes) -> list[Span]:
    """Return the secrets in any order. They may overlap or be empty."""
    patterns = [_PRIVATE_KEY]
    if b"@" in text:
        patterns += [URL_PASSWORD, _ADDRESS_PASSWORD]
    if _has_token_start(text):
        patterns.append(_TOKEN)
    matches = (match for pattern in patterns for match in pattern.finditer(text))
    spans = [match.span("secret") for match in matches if match["secret"]]
    if secret_names.has_hint(text):
        named = [*_named_values(text), *_values_before_names(text), *_secret_data(text)]
        spans += [*named, *_anchored_values(text, named)]
    return spans


def _named_values(text: bytes) -> Iterator[Span]:
    position = 0
    while match := _NAME.search(text, position):
        position = match.start() + 1
        for start, end in _values_after(text, match):
            yield start, end
            position = max(position, end)


def _values_after(text: bytes, match: re.Match[bytes]) -> Iterator[Span]:
    """Yield the secrets that follow a match of `_NAME`."""
    start = match.end()
    separator = match["separator"]
    before = _line_before(text, match.start())
    word = secret_names.word_of(before + match["name"], len(before))
    is_collection = secret_names.is_collection(word)
    is_address = separator == b":" and not match["quote"] and text[start : start + 1].strip()
    if not word or (is_address and (word in WEAK_WORDS or b"." in match["name"])):
        return
    is_in_string = before.count(b'"') % 2 and b'"' not in match[0]
    if is_in_string and text.startswith(b'"', start) and _is_boundary(text, start + 1):
        return  # as in `prompt = "Password: "`
    is_option = _is_option(before) and not text.startswith((b"--", b'"--', b"'--"), start)
    if match["next_item"]:
        if separator.startswith(b"`") or is_option:  # Header(`X-Api-Key`, `x`) in Traefik
            yield from _argument(text, start, word)
    elif separator == b"]":
        if (is_collection or word == b"digestauth") and before.lstrip().startswith(b"["):
            yield from _section_values(text, start)
    elif separator == b">" or separator.endswith(b'">'):
        yield from _element_content(text, match, word, before)
    elif separator.strip():
        yield from _value(text, start, word, is_parameter=separator == b"=")
    elif is_collection and text.startswith(b"{", start) and b" " not in before.lstrip():
        yield from _value(text, start, word)  # `secrets {`, but not `location /secrets {`
    elif is_option:
        yield from _argument(text, start, word)
    elif not before.endswith(b"/"):
        yield from _directive_value(text, match, word, before)


def _line_before(text: bytes, position: int) -> bytes:
    return text[max(0, position - LINE_START_BYTES_MAX) : position].rpartition(b"\n")[2]


def _value(text: bytes, start: int, word: bytes, *, is_parameter: bool = False) -> Iterator[Span]:
    """Yield the value that begins at `start`, unless it is an ordinary setting."""
    if text.endswith(b'":', 0, start):  # JSON may continue in the next line
        following = text[start : start + LINE_START_BYTES_MAX]
        if following.lstrip().startswith((b'"', b"[", b"{")):
            start += len(following) - len(following.lstrip())
    short = _SHORT_VALUE.match(text, start)
    if short and not secret_names.is_secret(word, short["value"]):
        return
    if word in WEAK_WORDS and not text[start : start + 1].strip(b"\r\n{"):
        return
    if word in (b"secret", b"authorization") and _REFERENCE.match(text, start):
        return
    if quoted := _QUOTED.match(text, start):
        end = quoted.end()
        if _is_boundary(text, end):
            yield quoted.span(quoted.lastindex or 0)
            return
    elif text.startswith((b"[", b"{", b"(\n"), start) and not text.startswith(b"{{", start):
        end = _closing_bracket(text, start)
        if _is_boundary(text, end):
            yield start, end
            return
    elif here_document := _HERE_DOCUMENT.match(text, start):
        yield here_document.span()
        return
    elif short and text.endswith((b'":', b'": '), 0, start) and short["value"].isdigit():
        yield short.span()
        return
    else:
        end = start
    rest = (_PARAMETER if is_parameter else _LINE).match(text, end)
    assert rest
    yield start, _block_end(text, start, rest.end())


def _is_boundary(text: bytes, position: int) -> bool:
    """Whether a value can end at `position`, unlike after the braces in `{noop}hunter2`."""
    return text[position : position + 1] in b" \t\r\n,;)]}/>"


def _closing_bracket(text: bytes, start: int) -> int:
    depth = 0
    for token in _BRACKET.finditer(text, start):
        depth += (token[0] in b"[{(") - (token[0] in b")}]")
        if not depth:
            return token.end()
    return len(text)


def _block_end(text: bytes, start: int, end: int) -> int:
    """Return the end of the block that is indented below the value at `start:end`. Comments and the
    directives of templates don't end a block. A block that is commented out counts too."""
    if not text.startswith((b"\n", b"\r\n"), end) or text.endswith(b" \\", 0, end):
        return end
    before = _line_before(text, start)
    is_comment = before.lstrip().startswith(b"#")
    column = len(before) - len(before.lstrip(b" \t#-"))
    position = text.index(b"\n", end) + 1
    directives = 0
    while position < len(text) and directives <= DIRECTIVES_MAX:
        line_end = text.find(b"\n", position) + 1 or len(text)
        line = text[position:line_end].rstrip()
        if is_comment and not line.lstrip().startswith(b"#"):
            break
        content = line.lstrip(b" \t#" if is_comment else b" \t")
        indent = len(line) - len(content)
        if content and indent + content.startswith(b"- ") > column:
            end = position + len(line)
            directives = 0
        elif content.startswith((b"{{", b"{%")):
            directives += 1
        elif content and not content.startswith(b"#"):
            break
        position = line_end
    return end


def _is_option(before: bytes) -> bool:
    """Whether the word that follows `before` is part of an option such as `--db-password`."""
    _, dashes, rest = before.rpartition(b"--")
    return bool(secret_names.OPTION.fullmatch(dashes + rest))


def _argument(text: bytes, start: int, word: bytes) -> Iterator[Span]:
    """Yield the word or the quoted string at `start`, unless it is an ordinary setting."""
    if value := _DIRECTIVE_VALUE.match(text, start):
        group = "quoted" if value["quote"] else "word"
        if secret_names.is_secret(word, value[group]):
            yield value.span(group)


def _directive_value(
    text: bytes, name: re.Match[bytes], word: bytes, before: bytes
) -> Iterator[Span]:
    """Yield the value in `set $token "x";` or `requirepass x`, but no word of a sentence."""
    value = _DIRECTIVE_VALUE.match(text, name.end())
    if not value or (word == b"pass" and not before.endswith(b"auth_")):  # such as `proxy_pass`
        return
    has_more_lines = len(before) < name.start() or value.end() < len(text)
    begins_line = has_more_lines and b" " not in before.lstrip() and name["name"].islower()
    if value["semicolon"] or (begins_line and value["line_end"] is not None):
        yield from _argument(text, name.end(), word)
    elif begins_line and before.isspace() and word in (b"credentials", b"secret"):
        second = _DIRECTIVE_VALUE.match(text, value.end())  # `credentials USER x` in a Corefile
        if second and second["line_end"] is not None:
            yield from _argument(text, value.end(), word)


def _element_content(
    text: bytes, name: re.Match[bytes], word: bytes, before: bytes
) -> Iterator[Span]:
    """Yield the content of an XML element."""
    start = name.end()
    _, bracket, tag = (before + name[0]).rpartition(b"<")
    if not bracket or tag.startswith(b"/") or tag.count(b">") > 1:
        return
    content = _ELEMENT_TEXT.match(text, start)
    assert content
    is_closed = text.startswith(b"</", content.end())
    if secret_names.is_collection(word) and not is_closed and not content[0].strip():
        end = text.find(b"</" + tag.split()[0].rstrip(b">"), start)
        yield start, end if end >= 0 else len(text)
    elif (is_closed or content[0][:1].strip()) and secret_names.is_secret(word, content[0].strip()):
        yield content.span()


def _section_values(text: bytes, position: int) -> Iterator[Span]:
    """Yield the values of an INI section or TOML table, up to the next header."""
    while (line := _SECTION_LINE.search(text, position)) and not line["header"]:
        position = line.end() + 1
        for start, end in _value(text, line.end(), COLLECTION):
            yield start, end
            position = max(position, end)
    end = line.start() if line else len(text)
    yield end, end  # lets the caller continue after the section


def _values_before_names(text: bytes) -> Iterator[Span]:
    for match in _VALUE_BEFORE_NAME.finditer(text):
        if secret_names.is_secret(secret_names.word_of(match["name"]), match["value"].strip()):
            yield match.span("value")


def _secret_data(text: bytes) -> Iterator[Span]:
    """Yield the data of each document that is a Kubernetes Secret."""
    position = 0
    while kind := _SECRET_KIND.search(text, position):
        position = max(position, text.rfind(b"\n---", position, kind.start()))
        end = text.find(b"\n---\n", kind.end()) + 1 or len(text)
        while data := _SECRET_DATA.search(text, position, end):
            position = data.end()
            for start, position in _value(text, data.end(), COLLECTION):
                yield start, position
        position = max(position, end)


def _anchored_values(text: bytes, secrets: list[Span]) -> Iterator[Span]:
    """Yield the values of the YAML anchors to which `secrets` refer."""
    anchors: dict[bytes, list[int]] = {}
    for anchor in _ANCHOR.finditer(text):
        anchors.setdefault(anchor["name"], []).append(anchor.end())
    pending = list(secrets)
    bytes_left = 2 * len(text)
    while anchors and pending:
        for alias in _ALIAS.finditer(text, *pending.pop()):
            for position in anchors.pop(alias["name"], ()):
                for start, end in _value(text, position, COLLECTION):
                    bytes_left -= end - start
                    if bytes_left < 0:  # the values overlap, so their ends are unclear
                        yield 0, len(text)
                        return
                    pending.append((start, end))
                    yield start, end
