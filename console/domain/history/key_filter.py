"""The keys that a reader has chosen to see in History and Watch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class KeyFilter:
    hidden_keys: tuple[bytes, ...] = ()
    hidden_prefixes: tuple[bytes, ...] = ()
    text: bytes = b""

    def shows(self, key: bytes) -> bool:
        """Whether the key isn't hidden and contains `text`, ignoring case."""
        is_hidden = key in self.hidden_keys or key.startswith(self.hidden_prefixes)
        return not is_hidden and _case_folded(self.text) in _case_folded(key)


def _case_folded(data: bytes) -> bytes:
    return data.decode(errors="surrogateescape").casefold().encode(errors="surrogateescape")
