"""The entry point of `kvserver`."""

import gc
import sys

from kvserver.platform.compiled import use_compiled_modules

PROXIES = ("gateway", "grpc-proxy")


def main() -> None:
    """Run a cluster member, or a proxy if the first command-line argument names a proxy. Compiled
    versions of the modules are used if they exist (`platform/compiled.py`)."""
    use_compiled_modules()
    if sys.argv[1:2] and sys.argv[1] in PROXIES:
        from kvserver.tools.proxy.command import main as run_proxy

        run_proxy(sys.argv[1:])
    gc.disable()  # collections would take a tenth of the time and find nothing
    from kvserver.app.command import main  # imports the modules that may be compiled

    gc.freeze()
    gc.enable()
    main()


if __name__ == "__main__":
    main()
