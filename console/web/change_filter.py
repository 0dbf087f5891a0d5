"""The filter of the History and Watch pages, which is stored in these URL parameters:

- `hide`, `hide_prefix`: a key or a prefix to leave out. Both can be repeated.
- `text`: show only the keys that contain this text.
- `fold=off`: don't fold, that is, don't combine repeated changes into one row."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.http import QueryDict

from console.domain.byte_text import show
from console.web.key_urls import Pairs, bytes_of, pairs_url

UNFOLDED = ("fold", "off")


@dataclass(frozen=True, slots=True)
class ChangeFilter:
    hidden_keys: tuple[bytes, ...] = ()
    hidden_prefixes: tuple[bytes, ...] = ()
    folds: bool = True
    text: bytes = b""

    @classmethod
    def of(cls, query: QueryDict) -> ChangeFilter:
        """Read the filter from URL parameters. Raises InvalidInput if a key or the text is
        malformed."""

        def keys(name: str) -> tuple[bytes, ...]:
            return tuple(bytes_of(text) for text in dict.fromkeys(query.getlist(name)) if text)

        text = bytes_of(query.get("text", ""))
        return cls(keys("hide"), keys("hide_prefix"), query.get("fold") != "off", text)

    def shows(self, key: bytes) -> bool:
        """Whether the key isn't hidden and contains `text`, ignoring case."""
        is_hidden = key in self.hidden_keys or key.startswith(self.hidden_prefixes)
        return not is_hidden and _case_folded(self.text) in _case_folded(key)

    @property
    def hidden_pairs(self) -> Pairs:
        keys = [("hide", show(key)) for key in self.hidden_keys]
        return keys + [("hide_prefix", show(prefix)) for prefix in self.hidden_prefixes]

    @property
    def pairs(self) -> Pairs:
        """The whole filter as (name, value) pairs for a URL."""
        pairs = self.hidden_pairs
        if self.text:
            pairs.append(("text", show(self.text)))
        if not self.folds:
            pairs.append(UNFOLDED)
        return pairs

    def context(self, path: str, address: Pairs) -> dict[str, Any]:
        """Return the context of history/_filter.html. `path` and `address` are the path and all URL
        parameters of the current page."""

        def without(removed: tuple[str, str]) -> str:
            return pairs_url(path, [pair for pair in address if pair != removed])

        return {
            "change_filter": self,
            "address": address,
            # (parameter name, hidden key or prefix, URL that shows it again)
            "hidden_names": [(*pair, without(pair)) for pair in self.hidden_pairs],
            "fold_url": pairs_url(path, [*address, UNFOLDED]) if self.folds else without(UNFOLDED),
        }


def _case_folded(data: bytes) -> bytes:
    return data.decode(errors="surrogateescape").casefold().encode(errors="surrogateescape")
