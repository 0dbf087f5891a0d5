"""Static URLs that change with the file, so that browsers don't use old files after an upgrade."""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

from django.conf import settings
from django.contrib.staticfiles import finders
from django.contrib.staticfiles.storage import StaticFilesStorage


class FingerprintedStorage(StaticFilesStorage):
    """Static file storage whose URLs end with a short hash of the file's content."""

    def url(self, name: str | None) -> str:
        address = super().url(name)
        fingerprint = _fingerprint(name or "") if settings.DEBUG is False else ""
        return f"{address}?v={fingerprint}" if fingerprint else address


@cache
def _fingerprint(name: str) -> str:
    path = finders.find(name)
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:10] if path else ""
