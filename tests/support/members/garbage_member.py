"""Runs a member that prints on SIGWINCH what only a garbage collection would free.

The report is one line of the log: `MARK`, and a JSON object with the number of objects by name."""

from __future__ import annotations

import gc
import json
import signal
from collections import Counter
from types import FrameType

from kvserver.__main__ import main

MARK = "garbage: "


def report(*_: object) -> None:
    gc.collect()
    names = Counter(map(_name, gc.garbage))
    gc.garbage.clear()
    gc.set_debug(0)
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    print(MARK + json.dumps(names), flush=True)


def _name(thing: object) -> str:
    return thing.f_code.co_qualname if isinstance(thing, FrameType) else type(thing).__name__


if __name__ == "__main__":
    gc.set_debug(gc.DEBUG_SAVEALL)
    signal.signal(signal.SIGWINCH, report)
    main()
