from __future__ import annotations

import pytest

from kvserver.backup import runner, series_writer
from tests.backup.helpers import SECONDS_MAX


@pytest.fixture(autouse=True)
def patient_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a stop wait for the last changes and for its threads, however slow the machine is."""
    for module in (runner, series_writer):
        monkeypatch.setattr(module, "STOP_SECONDS", SECONDS_MAX)
