"""The names that suggest a secret. They apply alike to keys, to fields and to settings in text.

The *word* of a name is its part that suggests the secret, in lower case: `dbPassword` has the word
`password`. A word in the plural, such as `api_keys`, names a collection of secrets.

A name such as `password_prod` or `mailgun_key` has a *weak* word: its value is a secret unless it
looks like a setting, and what is nested below it doesn't inherit the word."""

from __future__ import annotations

import re

_WORDS = (
    b"password passwd passphrase requirepass dbpass secret_key_base secret token credential"
    b" authorization key-data id_rsa id_ed25519 masterauth digestauth"
).split()
_KEY_KINDS = b"api app private access secret signing encryption master jwt license account".split()
"""The kinds of keys that are always secret, as in `api_key` or `privateKey`."""
_PUBLIC_KEY_KINDS = b"public pub cache partition routing topology idempotency object label".split()
_ATTRIBUTES = frozenset(
    b"file filename path dir directory url uri endpoint address host port name namespace ref key id"
    b" arn type kind class mode method format version algorithm encryption encoding encoder policy"
    b" rule regex pattern length size count limit ttl timeout lifetime duration interval expiry"
    b" expiration at issuer audience scope realm header field param prefix env provider backend"
    b" store source region helper command config label prompt message stdin reset public pub cert"
    b" certificate digest fingerprint checksum sha title description error status".split()
)
"""A name that ends with one of these describes a secret, as in `password_file`."""


def _key_of_kind(form: bytes, kinds: list[bytes], between: bytes) -> bytes:
    return between.join(form % (kind + gap) for kind in kinds for gap in (b"", b"[ _./-]"))


_KEY = b"key(?<!app/key)(?:%b)" % _key_of_kind(b"(?<=%bkey)", _KEY_KINDS, b"|")
_NOT_PUBLIC = _key_of_kind(b"(?<!%bkey)", _PUBLIC_KEY_KINDS, b"")
_LONG_WORD = b"|".join([*_WORDS, _KEY])
_PW = rb"""pw(?<![^\s"'_./-]pw)"""
_STARTS = [*_WORDS, b"key", b"pass", b"pw", b"auth", b"cookie"]
_START = b"(?=[%b][%b])" % (bytes({w[0] for w in _STARTS}), bytes({w[1] for w in _STARTS}))
"""Rejects most positions in a text by their first two letters, which makes a search faster."""
WORD = (
    rb"%b(?:(?:%b|pwd)s?|(?<![a-z])(?:pass|auth)|(?-i:Pass)|%b|cookie"
    rb"|(?P<other_key>key(?:(?<=\w[_.-]key)|(?-i:(?<=[a-z\d]Key)))%b))"
    rb"(?:(?![a-z])|(?-i:(?<=[a-z])(?=[A-Z])))(?<!pullsecrets)(?<!maxtokens)(?<!max[_-]tokens)"
    % (_START, _LONG_WORD, _PW, _NOT_PUBLIC)
)
"""A pattern for all words. It needs `re.IGNORECASE`."""
COLLECTION = b"secrets"
"""The word that the members of a collection inherit."""
_ROUTE = b"route"
_OTHER_KEY = b"other key"
_AUTH = b"auth"
_QUALIFIED = b"qualified"
WEAK_WORDS = (b"", _ROUTE, _OTHER_KEY, _AUTH, _QUALIFIED)
"""Ordered from the word that masks the fewest values to the word that masks the most."""
IN_BINARY = re.compile(rb"%b|[_.-](?:pass|pwd)(?![a-z])" % _LONG_WORD, re.IGNORECASE)
"""Matches the words that are too long to appear in binary data by chance."""
OPTION = re.compile(rb"--(?!no-|ask-)[\w.-]*+")
"""Matches an option of a command, unless it is a switch such as `--no-password`."""

_WORD = re.compile(WORD, re.IGNORECASE)
_ITEM = re.compile(rb"(?>(?:[./:\[]?\d++\]?)*)(?:[./]value)?")
"""What may follow a word in the name of one secret, as in `password/0`."""
_QUALIFIER = re.compile(rb"[\w.-]{1,40}+(?:/\d++|/value)?|(?:[/:][\w.-]{1,40}+){1,3}")
"""What may follow a word to tell secrets apart, as in `password_prod` or `password/prod`."""
_PART = re.compile(rb"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_MEMBER = re.compile(rb"[/:\[]|\.[^/]{1,200}+\Z")
"""What follows the name of a collection in the name of a member, as in `secrets/db`."""
_EXTENSION = re.compile(rb"\.\w{1,5}\Z")
_SECRET_KEY = re.compile(rb"\.key\Z|[/:](?:secret[/:]|stringdata/|env/\d++/value\Z)")
"""Matches other keys with secrets. An import splits a list of environment variables into keys, so
a variable's name is in another key than its value."""
_TRAEFIK_KEY = re.compile(
    rb"""/(?:http|tcp|udp)/(?:routers/[^/]++/(?:rule|service|priority|tls|tls/certresolver
                                              |(?:entrypoints|middlewares)/\d++)
                            |services/[^/]++/loadbalancer/servers/\d++/(?:url|address))\Z""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches the settings of a router or service, which may have a name such as `api-keys`."""

_HINT_PATTERNS = {
    b"key": re.compile(rb"%b|key(?<=[\w.-]key)%b" % (_KEY, _NOT_PUBLIC)),
    b"auth": re.compile(rb"auth(?![a-z])"),
    b"pw": re.compile(rb"pwd|%b(?![a-z])" % _PW),
}
_HINTS = [b"pass", b"secret", b"token", b"cookie"]
_HINTS += [
    word for word in _WORDS if not word.endswith(_AUTH) and not any(hint in word for hint in _HINTS)
]
_HINT = re.compile(b"|".join([*_HINTS, *(hint.pattern for hint in _HINT_PATTERNS.values())]))
SHORT_TEXT_BYTES = 400

_SWITCHES = frozenset(b"true false yes no on off null none ~".split())
_COUNT = re.compile(rb"-?[\d_.]{1,9}[kKM]?")
_SETTING = re.compile(
    rb"""\d{1,4}[a-z]{0,2} | (?: \w++:// | /[a-z]++/ | \{\s*+" | k8s\0 ) .*""",
    re.DOTALL | re.VERBOSE,
)
"""Matches a small number, a duration, a URL, a path, a JSON object or a Kubernetes object."""
_LOGIN = re.compile(
    rb"""(?![{\[<$] | \S*:// | /[a-z]++/
            | (?:[\w.-]+:\d+ | v?[\d.]+ | [A-Z_]+ | oauth2 | md5 | /[^A-Z]* | [\w./-]+\.(?:key|pem)
                 | [A-Z]?[a-z\ ._-]{1,16}(?:-\d+)?)\Z)
        (?:\w+\ )?[!-~]{6,}""",
    re.VERBOSE,
)
"""Matches a value of `auth`, unless it is a document, an address or a method such as `basic`."""
OTHER_KEY_BYTES_MIN = 12
"""A service's key is at least this long, unlike the values in `my_key=value1`."""


def word_of(name: bytes, start: int = 0) -> bytes:
    """Return the word of a name or a path, at or after `start`. It is empty if the name suggests no
    secret."""
    found = b""
    for match in _WORD.finditer(name, start):
        word = _OTHER_KEY if match["other_key"] else match[0].lower()
        if is_collection(word) and _MEMBER.match(name, match.end()):
            return COLLECTION
        if not _ITEM.fullmatch(name, match.end()):
            word = qualified(word, name, match.end())
        found = stronger(word, found)
    return found


def qualified(word: bytes, name: bytes, start: int = 0) -> bytes:
    """Return the weak word of a name in which `name[start:]` follows `word`."""
    if word in (_AUTH, b"authorization", b"cookie") or not _QUALIFIER.fullmatch(name, start):
        return b""
    last = b"".join(_PART.findall(name, start)[-1:]).lower()
    is_attribute = last in _ATTRIBUTES or last.removesuffix(b"s") in _ATTRIBUTES
    if is_attribute and (word, last) != (b"secret", b"id"):  # Vault's `secret_id` is a password
        return b""
    if word in (b"token", b"tokens", b"pass", b"pwd", b"pw"):
        return _AUTH
    return word if word == _OTHER_KEY else _QUALIFIED


def stronger(word: bytes, other: bytes) -> bytes:
    """Return the word that masks more values, or `word` if neither is weak."""
    if word in WEAK_WORDS and other not in WEAK_WORDS[: WEAK_WORDS.index(word)]:
        return other
    return word


def word_of_key(key: bytes) -> bytes:
    """Like `word_of`, for a key in the store, which may also be the name of a file."""
    if _SECRET_KEY.search(b"/" + key.lower()):
        word = COLLECTION
    elif not has_hint(key):
        return b""
    else:
        if key.startswith(b"/registry/"):
            # Kubernetes names folders after namespaces, such as `sealed-secrets`.
            *folders, name = key.split(b"/")
            key = b"/".join([*(folder for folder in folders if b"-" not in folder), name])
        stem = _EXTENSION.sub(b"", key)
        word = word_of(key) if stem == key else stronger(word_of(key), word_of(stem))
    return _ROUTE if word and _TRAEFIK_KEY.search(key) else word


def is_collection(word: bytes) -> bool:
    return word.endswith(b"s") and not word.endswith(b"pass")


def is_secret(word: bytes, value: bytes) -> bool:
    """Whether the value of a name with this word is a secret, unlike `use_token: true`,
    `prompt_tokens: 500` or `auth: basic`."""
    if not word or not value or (len(value) <= 5 and value.lower() in _SWITCHES):
        return False
    if word == _ROUTE:
        return b"," in value  # a rule may compare a header or a parameter with a secret
    if word == _QUALIFIED:
        return not _SETTING.fullmatch(value)
    if word in (_AUTH, _OTHER_KEY):
        is_long_enough = word == _AUTH or len(value) >= OTHER_KEY_BYTES_MIN
        return is_long_enough and bool(_LOGIN.fullmatch(value))
    return word != b"tokens" or not _COUNT.fullmatch(value)


def has_hint(text: bytes) -> bool:
    """A quick first test that every text with a word passes."""
    lower = text.lower()
    if len(lower) <= SHORT_TEXT_BYTES:
        return bool(_HINT.search(lower))
    return contains_any(lower, _HINTS) or any(
        start in lower and pattern.search(lower) for start, pattern in _HINT_PATTERNS.items()
    )


def contains_any(text: bytes, words: list[bytes]) -> bool:
    """Search a long text for words. This is ten times as fast as a pattern that matches them."""
    # Python finds words of up to five bytes four times as fast as longer ones, and one byte faster
    # still.
    return any(word[0] in text and word[:5] in text and word in text for word in words)
