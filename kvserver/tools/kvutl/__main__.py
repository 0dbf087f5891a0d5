"""The entry point of `kvutl`."""

from kvserver.platform.compiled import use_compiled_modules


def main() -> None:
    """Run `kvutl`, with compiled modules if they exist (`platform/compiled.py`)."""
    use_compiled_modules()
    from kvserver.tools.kvutl.main import main  # imports the modules that may be compiled

    main()


if __name__ == "__main__":
    main()
