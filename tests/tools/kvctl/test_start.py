"""What `kvctl` imports. Imports take nearly all the time of a short command."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration

LIST_IMPORTS = """
import sys, click, grpc, kvserver.proto.rpc_pb2
unavoidable = set(sys.modules)
from kvserver.tools.kvctl.main import run_kvctl
run_kvctl(sys.argv[1:])
print(*set(sys.modules) - unavoidable)
"""


def parts_of(package: str, modules: list[str]) -> set[str]:
    """Return the names of the `modules` that are directly in `package`, without its name."""
    return {name.rpartition(".")[2] for name in modules if name.rpartition(".")[0] == package}


def test_get_imports_no_other_commands_and_no_further_libraries(
    server: ServerProcess, done: Callable[..., str]
) -> None:
    done("put", "key", "value")
    arguments = [f"--endpoints={server.client_url}", "--command-timeout=60s", "get", "key"]
    output = subprocess.check_output([sys.executable, "-c", LIST_IMPORTS, *arguments], text=True)
    key, value, *modules = output.split()
    assert (key, value) == ("key", "value")
    assert parts_of("", modules) <= sys.stdlib_module_names
    assert not {"ctypes", "difflib", "hashlib", "tempfile"} & set(modules)
    assert parts_of("kvserver", modules) <= {
        "admin", "client", "errors", "guides", "limits", "platform", "tools", "version",
    }  # fmt: skip
    assert parts_of("kvserver.tools.kvctl", modules) <= {
        "advice", "authors", "backup", "connection", "drift", "keys", "machine_defaults", "main",
    }  # fmt: skip
    assert not parts_of("kvserver.admin", modules) & {"diagnosis", "key_files", "observation"}
