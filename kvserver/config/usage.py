"""The output of `--help` and `--version`."""

from __future__ import annotations

import os
import sys
import textwrap

from kvserver.config.flags import FLAGS, GROUPS, Flag
from kvserver.config.values import BOOL
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION

WIDTH = 96
INDENT = " " * 8


def version_text() -> str:
    """Return the `--version` text. Its first line is etcd's, because installers search for it
    (spec/config.md §1 rule 10)."""
    return (
        f"etcd Version: {SERVER_VERSION}\n"
        f"Keydeck Version: {KEYDECK_VERSION}\n"
        f"Python Version: {sys.version.split()[0]}\n"
        f"OS/Arch: {sys.platform}/{os.uname().machine}\n"
    )


def usage_text() -> str:
    parts = [
        "Usage:\n"
        "  kvserver [flags]                   Start a member.\n"
        "  kvserver --config-file <path>      Start a member with the configuration in the file.\n"
        "  kvserver --version                 Print the version and exit.\n"
        "  kvserver -h | --help               Print this text and exit.\n"
        "\n"
        "Each flag can also be set by an environment variable, for example --data-dir by\n"
        "ETCD_DATA_DIR.\n"
    ]
    for group in GROUPS:
        flags = [flag for flag in FLAGS.values() if flag.group == group and not flag.warning]
        parts.append(f"\n{group}:\n" + "".join(_entry(flag) for flag in flags))
    return "".join(parts)


def _entry(flag: Flag) -> str:
    text = flag.help or flag.name.replace("-", " ").capitalize() + "."
    value = f" {flag.kind.name}" if flag.kind.name else ""
    default = "" if flag.kind is BOOL and flag.default == "false" else flag.default
    default_text = f" [{default}]" if default and not text.endswith("]") else ""
    body = textwrap.fill(
        text + default_text, WIDTH, initial_indent=INDENT, subsequent_indent=INDENT,
        break_on_hyphens=False, break_long_words=False,
    )  # fmt: skip
    return f"  --{flag.name}{value}\n{body}\n"
