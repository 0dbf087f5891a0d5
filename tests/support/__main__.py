"""Prepares a tier of tests: `python -m tests.support integration|system`.

Names the system packages that are missing, and installs the programs that need no root.
"""

import argparse
import sys

from kvserver.tools.compile import can_compile
from tests.docs.go_example import go_example
from tests.support.programs import tools
from tests.support.programs.etcd_binaries import (
    SOURCE_TOOLS,
    VERSIONS,
    apiserver_load,
    calls_load,
    etcd_release,
    go_load,
    robustness_suite,
    source_tool,
)
from tests.support.programs.installation import installed_programs
from tests.support.tiers import Tier


def check_system_packages(tier: Tier) -> None:
    absent = [
        package.name
        for package in tools.system_packages()
        if package.tier <= tier and not all(map(tools.find_program, package.programs))
    ]
    if not can_compile():
        absent += ["libc6-dev", "python3-dev"]
    if absent:
        sys.exit(f"These tests need more programs. On Debian, install: {' '.join(absent)}")


def install_programs(tier: Tier) -> None:
    etcd_release()
    go_load()
    tools.h2spec_program()
    tools.seaweedfs_programs()
    if tier is Tier.SYSTEM:
        for name in VERSIONS:
            etcd_release(name)
        for name in SOURCE_TOOLS:
            source_tool(name)
        apiserver_load()
        calls_load()
        go_example()
        robustness_suite()
        tools.go_program()
        tools.kubernetes_programs()
        tools.coredns_programs()
        tools.traefik_programs()
        tools.compose_programs()
        tools.dex_program()
        tools.debian_files()
        tools.debian_13_files()
        tools.newest_patroni()
        tools.standalone_patroni()
        tools.newest_python()
    installed_programs()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.support", description=__doc__)
    parser.add_argument("tier", choices=["integration", "system"])
    chosen = Tier[parser.parse_args().tier.upper()]
    check_system_packages(chosen)
    install_programs(chosen)
