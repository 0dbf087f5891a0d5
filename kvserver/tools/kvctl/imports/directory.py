"""Reads a directory for `kvctl import`. Each file is the value of one key."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvserver.admin.imports.key_files import KeyFileEntry, KeyFileError
from kvserver.admin.imports.scope import ImportScope
from kvserver.admin.values.value_check import is_text

ONE_LINE = re.compile(rb"([^\r\n]*+)(?:\r\n|\n|\r)")
LIMIT_ADVICE = "If the members have a higher --max-request-bytes, pass the same option to kvctl"


def without_line_end(value: bytes) -> bytes:
    """Remove the line end from a text of one line. Return any other value unchanged."""
    line = ONE_LINE.fullmatch(value)
    return line[1] if line and is_text(value) else value


@dataclass(frozen=True, slots=True)
class Directory:
    """`root` has no symbolic links. A file of more than `bytes_max` is refused without reading."""

    root: Path
    scope: ImportScope
    bytes_max: int
    keeps_line_ends: bool

    def entries(self, folder: Path = Path()) -> Iterator[KeyFileEntry]:
        """Yield an entry for each file in `folder` that isn't hidden, and tell the scope to keep
        the keys of hidden ones. Raises `KeyFileError` for any other kind of file."""
        paths = sorted((self.root / folder).iterdir())
        # git stores no empty directories, so in a checkout this is a missing submodule.
        if all(path.name == ".git" for path in paths):
            raise KeyFileError(
                f"{folder if folder.name else 'the directory'} is empty. If it is a git submodule, "
                "fetch it with `git submodule update --init`. Otherwise remove it"
            )
        for path in paths:
            name = folder / path.name
            if path.name.startswith("."):
                self.scope.add_hidden(os.fsencode(name))
            elif self._is_excluded(os.fsencode(name)):
                below = () if path.is_symlink() else path.rglob("*")
                self.scope.excluded_count += sum(map(Path.is_file, [path, *below]))
            # A link in a repository must not publish other files of the machine that imports it.
            elif path.is_symlink() and not self._is_own_file(path):
                raise KeyFileError(f"{name} is a link, but not to a file in this directory")
            elif path.is_dir():
                yield from self.entries(name)
            elif path.is_file():
                yield self._entry(name)
            else:
                raise KeyFileError(f"{name} is neither a file nor a directory")

    def _is_excluded(self, name: bytes) -> bool:
        naming = self.scope.naming
        return naming.covers(name) and self.scope.is_excluded(naming.key_of(name))

    def _is_own_file(self, link: Path) -> bool:
        return link.is_file() and link.resolve().is_relative_to(self.root)

    def _entry(self, name: Path) -> KeyFileEntry:
        path = self.root / name
        if (size_bytes := path.stat().st_size) > self.bytes_max:
            raise KeyFileError(
                f"nothing was changed, because {name} ({size_bytes:,} bytes) doesn't fit into a "
                f"request of {self.bytes_max:,} bytes. {LIMIT_ADVICE}"
            )
        content = path.read_bytes()
        value = content if self.keeps_line_ends else without_line_end(content)
        return KeyFileEntry(os.fsencode(name), value, lost_line_end=len(value) < len(content))
