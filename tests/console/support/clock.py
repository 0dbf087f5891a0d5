"""Sets the wall clock that the console reads through Django."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta, tzinfo
from unittest.mock import patch

YEARS = timedelta(days=8 * 365)


@contextmanager
def clock_ahead(offset: timedelta) -> Iterator[None]:
    """Add `offset`, which may be negative, to the result of `django.utils.timezone.now`."""

    class Shifted(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None):
            return datetime.now(tz) + offset

    with patch("django.utils.timezone.datetime", Shifted):
        yield
