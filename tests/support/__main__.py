"""Installs the programs that tests would otherwise install on first use: `make tools`."""

import sys
from functools import partial

from tests.support.etcd_binaries import SOURCE_TOOLS, VERSIONS, etcd_release, source_tool
from tests.support.tools import (
    coredns_programs,
    kubernetes_programs,
    newest_python,
    seaweedfs_programs,
)

for install in (
    *(partial(etcd_release, name) for name in VERSIONS),
    *(partial(source_tool, name) for name in SOURCE_TOOLS),
    kubernetes_programs,
    coredns_programs,
    seaweedfs_programs,
    newest_python,
):
    try:
        install()
    except SystemExit as reason:  # the tests that need the program are skipped, or fail in CI
        print(reason, file=sys.stderr)
