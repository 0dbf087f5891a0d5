"""Holds and validates the user's input while a key is being created or edited."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from console.domain.byte_text import parse
from console.domain.durations import parse_seconds
from console.domain.records import INT64_MAX
from console.domain.values.decoders import submitted_bytes
from kvserver.client.txn import Put


@dataclass(frozen=True, slots=True)
class Draft:
    """The input of the form that edits a key. `base` is the mod_revision at which the edit began,
    or 0 for a new key."""

    key_text: str = ""
    value_text: str = ""
    base: int = 0
    held_lease: int = 0
    """The key's lease when the edit began. The key keeps it unless the user chooses otherwise."""
    detaches: bool = False
    attaches: bool = False
    lease_text: str = ""
    """The hexadecimal lease ID that the user entered. For an existing key it is used only if
    `attaches` is set."""
    duration_text: str = ""
    """The duration of a lease that is granted for a new key."""
    line_endings: str = ""
    """Empty if the value had no CRLF line endings when the edit began. Otherwise "crlf" or "lf",
    or "mixed" until the user has chosen one."""

    @classmethod
    def from_post(cls, post: Mapping[str, str], key_text: str | None = None) -> Draft:
        endings = post.get("line_endings", "")
        line_end = "\r\n" if endings == "crlf" else "\n"
        return cls(
            line_endings=endings,
            key_text=post.get("key", "") if key_text is None else key_text,
            value_text=submitted_bytes(post.get("value", ""), line_end).decode(),
            base=_number(post.get("base", "")),
            held_lease=_number(post.get("held_lease", "")),
            detaches=bool(post.get("detach")) or post.get("choice") == "detach",
            attaches=post.get("choice") == "attach",
            lease_text=post.get("lease", "").strip(),
            duration_text=post.get("lasts", "").strip(),
        )

    @property
    def key(self) -> bytes:
        return parse(self.key_text)

    @property
    def value(self) -> bytes:
        return self.value_text.encode()

    @property
    def choice(self) -> str:
        return "attach" if self.attaches else "detach" if self.detaches else "keep"

    @property
    def keeps_lease(self) -> bool:
        """Whether an existing key keeps its lease, which is the default."""
        return bool(self.base) and self.choice == "keep"

    @property
    def lease(self) -> int:
        """The ID of the lease to attach, or 0 for none."""
        wants = self.attaches if self.base else self.lease_text
        return int(self.lease_text, 16) if wants and self.lease_text else 0

    @property
    def held_lease_hex(self) -> str:
        return f"{self.held_lease:x}"

    @property
    def put(self) -> Put:
        return Put(self.key, self.value, self.lease, self.keeps_lease)

    def errors(self) -> dict[str, str]:
        """Return the validation error of each invalid form field, by field name."""
        found: dict[str, str] = {}
        if not self.key_text:
            found["key"] = "Enter a key."
        else:
            try:
                parse(self.key_text)
            except ValueError as error:
                found["key"] = f"{str(error).capitalize()}."
        if self.attaches or (self.lease_text and not self.base):
            why = lease_error(self.lease_text)
            found |= {"lease": why} if why else {}
        if self.duration_text and not parse_seconds(self.duration_text):
            found["lasts"] = "Enter seconds, or a duration such as 10m, 2h or 1d."
        elif self.duration_text and self.lease_text:
            found["lasts"] = "Choose either a lease or a duration."
        return found


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdecimal() and int(text) <= INT64_MAX else 0


def lease_error(text: str) -> str:
    """Return the error message for an invalid lease ID, or "" if the ID is valid."""
    with suppress(ValueError):
        if 0 < int(text, 16) <= INT64_MAX:
            return ""
    return "Enter the lease ID in hexadecimal, as shown by etcdctl lease list."
