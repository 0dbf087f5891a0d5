"""The names of accounts and connections, which people read on a page and type again."""

import unicodedata


def as_typed(name: str) -> str:
    """Return what a person types after seeing `name`: single spaces, and composed accents."""
    return " ".join(unicodedata.normalize("NFC", name).split())
