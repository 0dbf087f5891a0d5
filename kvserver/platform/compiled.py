"""Finds and imports the mypyc-compiled versions of the server's performance-critical modules.

mypyc turns these modules into C extensions, which need about half the processor time.

- A wheel contains the extensions next to the sources.
- In a checkout, `python -m kvserver.tools.compile` writes the extensions to a cache directory, and
  `use_compiled_modules` imports them from there. The directory's name is a hash of the sources, so
  an outdated build is never used.
- If there are no extensions, Python runs the sources.

This module is imported first, so it imports nothing of kvserver.

Servers that tests start run the compiled modules; the tests themselves import the sources. Compiled
code differs from Python:

- Classes can't be subclassed or monkeypatched. Declare a protocol for a part that tests replace.
- An attribute can be read on the class only if it is `ClassVar` or `Final`.
- Type annotations are checked at run time.
- A class-level default of `None` is lost if the attribute's union has more than two types.
- An `await` in a `finally` block leaks the pending exception.
- A generator expression becomes a list. Use `map` or `filter` if only its first items are read.

`python -m kvserver.tools.compile --annotate slow.html` marks the lines that stay slow, mostly
because a type is unknown.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

PACKAGE = Path(__file__).parent.parent
COMPILED_VARIABLE = "KEYDECK_COMPILED"
"""The environment variable that disables compiled modules if it is 0."""
QUICK = "-quick"
"""The name suffix of a directory of modules that were compiled without optimization, for tests."""
SHARED_LIBRARY = "keydeck__mypyc"
"""The name of the shared library that contains the machine code of all mypyc-compiled modules."""

MODULES = {
    "apply": "alarms applier auth command quota",
    "auth": "checker intervals required_permissions user_permissions",
    "lease": "deadlines lease lessor",
    "member": "loop proposals reads runtime",
    "member/applying": "apply_loop apply_times",
    "member/consensus": "commit_broadcaster leadership pause_detector raft_messages",
    "member/disk": "log_retention storage wal_appender worker_thread",
    "member/maintenance": "lease_revoker quota_reserve",
    "membership": "ids",
    "observability": "histogram request_times",
    "platform": "failpoints scheduler",
    "raft": """
        candidate codec commits confchange config election follower inflights invariants
        leader log plan progress quorum rawnode read_only ready reconfigure replication
        state status step storage tracker types
    """,
    "rafthttp": "frames row_frames",
    "rpc": "access interceptor",
    "rpc/diagnostics": "read_times",
    "rpc/peers": "lease_forwarder",
    "rpc/services": "kv lease watch",
    "storage": "author_files author_log",
    "storage/backend": "checksums flush lmdb pages write_buffer",
    "storage/bbolt": "importer reader writer",
    "storage/mvcc": """
        compaction compare deletion_history event hash_scan index index_builder key_history
        key_tree long_delete range_cursor range_query range_slices range_stream revision store txn
        txn_cost txn_repeats txn_response validation
    """,
    "storage/wal": "encoder payload wal writer",
    "transport": """
        context control_frame_limiter handler_turns limits memory_budget memory_share outbox
        paced_input traffic turns
    """,
    "transport/grpc": "deadlines framing method",
    "transport/http2": """
        connection continued_block control_frames frame_writer frames grpc_call hpack_decoder
        hpack_encoder http_exchange huffman keepalive request_head request_reader send_order
        stream stream_table streaming_call unary_call
    """,
    "watch": """
        deletion_sender delivery encoded_events history_batch hub interval_tree long_revision stream
        synced_watchers unsynced_watchers watcher
    """,
    "wire": """
        decoding internal_request key_value plain_requests raftpb response_header responses varint
        wal_frame watch_response
    """,
}
"""The names of the modules that mypyc compiles, by package. These modules must not define
exceptions, because a compiled class doesn't inherit the class attributes of an uncompiled base
class."""
INDEPENDENT = {
    "admin",
    "app",
    "backup",
    "client",
    "http",
    "machine",
    "operator",
    "testing",
    "tools",
}
"""The packages that no compiled module imports, so that changing them needs no new build."""


def source_files() -> list[Path]:
    return [
        PACKAGE / package / f"{name}.py"
        for package, names in MODULES.items()
        for name in names.split()
    ]


def cache_directory() -> Path:
    """Return the directory for mypyc-compiled modules. Its name is a hash of the Python version and
    of all sources that these modules may import, because imported constants are compiled in."""
    digest = hashlib.sha256(EXTENSION_SUFFIXES[0].encode())
    digest.update((PACKAGE / "tools" / "compile.py").read_bytes())
    # `os.walk` is twice as fast as `Path.rglob`.
    for folder, folders, names in os.walk(PACKAGE):
        if folder == str(PACKAGE):
            folders[:] = set(folders) - INDEPENDENT
        folders.sort()
        for name in sorted(names):
            if name.endswith(".py"):
                with open(f"{folder}/{name}", "rb", buffering=0) as file:
                    digest.update(file.read())
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return caches / "keydeck" / "compiled" / digest.hexdigest()[:16]


def compiled_directory() -> Path | None:
    """Return the directory of mypyc-compiled modules that match the current sources, or None. An
    optimized build is preferred."""
    directory = cache_directory()
    for candidate in (directory, directory.with_name(f"{directory.name}{QUICK}")):
        if candidate.is_dir():
            return candidate
    return None


class CompiledModuleFinder:
    """An import finder that prefers the extension modules in a directory to the sources."""

    def __init__(self, directory: Path) -> None:
        suffix = EXTENSION_SUFFIXES[0]
        self._files: dict[str, Path] = {}
        for file in directory.rglob(f"*{suffix}"):
            relative_path = str(file.relative_to(directory))
            module_name = relative_path.removesuffix(suffix).replace("/", ".")
            self._files[module_name] = file

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        file = self._files.get(name)
        if file is None:
            return None
        return spec_from_file_location(name, file, loader=ExtensionFileLoader(name, str(file)))


def use_compiled_modules() -> None:
    """Import compiled modules from now on, if this checkout has been compiled."""
    is_compiled_wheel = (PACKAGE.parent / f"{SHARED_LIBRARY}{EXTENSION_SUFFIXES[0]}").exists()
    if is_compiled_wheel or os.environ.get(COMPILED_VARIABLE) == "0":
        return
    try:
        directory = compiled_directory()
        if directory is not None:
            sys.meta_path.insert(0, CompiledModuleFinder(directory))
    except (OSError, RuntimeError):  # no home directory, or no right to read it
        return


def is_compiled() -> bool:
    """Whether this process runs compiled modules."""
    return SHARED_LIBRARY in sys.modules
