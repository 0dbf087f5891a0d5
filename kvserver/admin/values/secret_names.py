"""The names that suggest a secret. They apply alike to keys, to fields and to settings in text.

The *word* of a name is its part that suggests the secret, in lower case: `dbPassword` has the word
`password`. A word in the plural, such as `api_keys`, names a collection of secrets."""

from __future__ import annotations

import re

_WORDS = (
    b"password passwd passphrase requirepass dbpass secret_key_base secret token credential"
    b" authorization key-data id_rsa id_ed25519"
).split()
_KEY_KINDS = b"api app private access secret signing encryption master".split()
"""The kinds of keys that are secret, as in `api_key` or `privateKey`."""

_KEY = b"key(?:%b)" % b"|".join(
    b"(?<=%bkey)|(?<=%b[ _.-]key)" % (kind, kind) for kind in _KEY_KINDS
)
_LONG_WORD = b"|".join([*_WORDS, _KEY])
_INITIALS = bytes({word[0] for word in [*_WORDS, b"key", b"pass", b"auth"]})
WORD = (
    rb"(?=[%b])(?:(?:%b|pwd)s?|(?<![a-z])(?:pass|auth)|(?-i:Pass))(?![a-z])"
    rb"(?<!pullsecrets)(?<!maxtokens)(?<!max[_-]tokens)" % (_INITIALS, _LONG_WORD)
)
"""A pattern for all words. It needs `re.IGNORECASE`."""
COLLECTION = b"secrets"
"""The word that the members of a collection inherit."""
IN_BINARY = re.compile(rb"%b|[_.-](?:pass|pwd)(?![a-z])" % _LONG_WORD, re.IGNORECASE)
"""Matches the words that are too long to appear in binary data by chance."""

_WORD = re.compile(WORD, re.IGNORECASE)
_ITEM = re.compile(rb"(?>(?:[./:\[]\d++\]?)*)(?:[./]value)?")
"""What may follow a word in the name of one secret, as in `password/0`."""
_MEMBER = re.compile(rb"[/:\[]|\.[^/]{1,200}+\Z")
"""What follows the name of a collection in the name of a member, as in `secrets/db`."""
_EXTENSION = re.compile(rb"\.\w{1,5}\Z")
_SECRET_KEY = re.compile(rb"\.key\Z|[/:](?:secret[/:]|stringdata/|env/\d++/value\Z)")
"""Matches other keys with secrets. An import splits a list of environment variables into keys, so
a variable's name is in another key than its value."""

_HINTS = [b"pass", b"pwd", b"secret", b"token"]
_HINTS += [word for word in _WORDS if not any(hint in word for hint in _HINTS)]
_HINT_PATTERNS = {b"key": re.compile(_KEY), b"auth": re.compile(rb"auth(?![a-z])")}
_HINT = re.compile(b"|".join([*_HINTS, *(hint.pattern for hint in _HINT_PATTERNS.values())]))
SHORT_TEXT_BYTES = 400

_SWITCHES = frozenset(b"true false yes no on off null none ~".split())
_COUNT = re.compile(rb"-?[\d_.]{1,9}[kKM]?")
_LOGIN = re.compile(
    rb"""(?![{\[</$] | \S*:// | (?:[\w.-]+:\d+ | v?[\d.]+ | [A-Z_]+ | oauth2 | md5
                               | [A-Z]?[a-z\ ._-]{1,16}(?:-\d+)?)\Z)
        (?:\w+\ )?[!-~]{6,}""",
    re.VERBOSE,
)
"""Matches a value of `auth`, unless it is a document, an address or a method such as `basic`."""


def word_of(name: bytes, start: int = 0) -> bytes:
    """Return the word of a name or a path, at or after `start`. It is empty if the name suggests no
    secret."""
    found = b""
    for match in _WORD.finditer(name, start):
        word = match[0].lower()
        if is_collection(word) and _MEMBER.match(name, match.end()):
            return COLLECTION
        if _ITEM.fullmatch(name, match.end()):
            found = word
    return found


def word_of_key(key: bytes) -> bytes:
    """Like `word_of`, for a key in the store, which may also be the name of a file."""
    if _SECRET_KEY.search(b"/" + key.lower()):
        return COLLECTION
    if not has_hint(key):
        return b""
    if key.startswith(b"/registry/"):
        # Kubernetes names folders after namespaces, such as `sealed-secrets`.
        *folders, name = key.split(b"/")
        key = b"/".join([*(folder for folder in folders if b"-" not in folder), name])
    return word_of(key) or word_of(_EXTENSION.sub(b"", key))


def is_collection(word: bytes) -> bool:
    return word.endswith(b"s") and not word.endswith(b"pass")


def is_secret(word: bytes, value: bytes) -> bool:
    """Whether the value of a name with this word is a secret, unlike `use_token: true`,
    `prompt_tokens: 500` or `auth: basic`."""
    if not word or not value or (len(value) <= 5 and value.lower() in _SWITCHES):
        return False
    if word == b"auth":
        return bool(_LOGIN.fullmatch(value))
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
    # Python finds words of up to five bytes four times as fast as longer ones.
    return any(word[:5] in text and word in text for word in words)
