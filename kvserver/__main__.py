"""The entry point of `kvserver`."""

import gc
import os
import signal
import sys

from kvserver.platform.compiled import use_compiled_modules

ETCD_PROXIES = ("gateway", "grpc-proxy")


def main() -> None:
    """Run a cluster member. Compiled versions of the modules are used if they exist
    (`platform/compiled.py`)."""
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name in ETCD_PROXIES:
        sys.exit(f"kvserver has no {name}; etcd's own `etcd {name}` works in front of Keydeck.")
    if os.getpid() == 1:  # in a container, a signal that has no handler yet would be discarded
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    use_compiled_modules()
    gc.disable()  # collections would take a tenth of the import time and find nothing
    from kvserver.app.command import main  # imports the modules that may be compiled

    gc.freeze()
    gc.enable()
    main()


if __name__ == "__main__":
    main()
