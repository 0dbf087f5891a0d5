"""Finds the words of a text that may be base64, and decodes them.

Every value that is shown passes through this search, so it skips most words without looking at
them in Python. It relies on base64 having both cases, unlike most names, paths and hex digests."""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterator
from string import ascii_lowercase, ascii_uppercase, digits

LINE_BYTES_MIN = 40
"""A shorter line of base64 isn't continued in the next line."""
_WORD = re.compile(
    rb"""[\w+/-]{12,}+
        (?>(?:(?<=[\w+/-]{%d})\s{1,80}+[\w+/-]++(?=={0,2}+(?![^\s"',<\]}])))*)  # further lines
        ={0,2}"""
    % LINE_BYTES_MIN,
    re.VERBOSE,
)
_CLASS_OF = dict.fromkeys(ascii_uppercase, "A") | dict.fromkeys(
    f"{ascii_lowercase}{digits}+/-_", "a"
)
_CLASSES = "".join(_CLASS_OF.get(chr(code), " ") for code in range(256)).encode()
_CAPITAL_IN_LONG_WORD = re.compile(rb"A(?:[Aa]{6}|(?<=[Aa]{7}))[Aa]*+")
_STANDARD = bytes.maketrans(b"-_", b"+/")


def find_words(text: bytes) -> Iterator[re.Match[bytes]]:
    classes = text.translate(_CLASSES)
    end = 0
    while capital := _CAPITAL_IN_LONG_WORD.search(classes, end):
        end = capital.end()
        start = classes.rfind(b" ", 0, capital.start()) + 1
        if word := _WORD.match(text, start):
            end = word.end()
            if not word[0].isupper():
                yield word


def decode_word(word: bytes) -> bytes:
    """Decode standard or URL-safe base64, even if it is cut off."""
    letters = word.translate(_STANDARD, b"= \t\r\n\f\v")
    return binascii.a2b_base64(letters + (b"A==" if len(letters) % 4 == 1 else b"=="))
