"""The entry point of `kvserver`."""

import gc
import os
import signal
import sys

from kvserver.platform.compiled import use_compiled_modules
from kvserver.platform.inherited import reset_inherited_state

ETCD_PROXIES = ("gateway", "grpc-proxy")


def main() -> None:
    """Run a cluster member. Compiled versions of the modules are used if they exist
    (`platform/compiled.py`)."""
    reset_inherited_state()
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name in ETCD_PROXIES:
        sys.exit(
            f"kvserver has no `{name}` command; etcd's own `etcd {name}` works in front of Keydeck."
        )
    # In a container, this process has PID 1, and the kernel discards its signals unless they have a
    # handler. Install a handler now, so that SIGTERM works during startup.
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    use_compiled_modules()
    # Turn off garbage collection during the import, because it would take a tenth of the time and
    # free nothing.
    gc.disable()
    from kvserver.app.command import main  # imports the modules that may be compiled

    gc.freeze()
    gc.enable()
    main()


if __name__ == "__main__":
    main()
