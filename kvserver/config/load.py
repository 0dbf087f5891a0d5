"""Loads the configuration and creates the logger; exits with etcd's exit codes on errors."""

from __future__ import annotations

import os
import socket
import sys
import textwrap
from collections.abc import Mapping, Sequence
from typing import NoReturn

from kvserver.config.complete import complete
from kvserver.config.config import Config
from kvserver.config.config_file import read_file
from kvserver.config.errors import ConfigError, UsageError
from kvserver.config.flags import FLAGS, GROUPS, Flag
from kvserver.config.logging import make_logger
from kvserver.config.security import refuse_ignored_cert_auth
from kvserver.config.sources import (
    Options,
    add_environment,
    read_arguments,
    resolve_older_names,
)
from kvserver.config.validate import warnings
from kvserver.config.values import BOOL
from kvserver.observability.logs import Logger
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION

EXIT_INVALID = 1
EXIT_USAGE = 2

USAGE_WIDTH = 96
USAGE_INDENT = " " * 8


def load(arguments: Sequence[str], environment: Mapping[str, str]) -> tuple[Config, Logger]:
    """Read the configuration from the command line, the environment or a config file. Return it
    together with the logger.

    This function may end the process instead. The exit code is 0 after --help or --version, 1 for
    an invalid value, and 2 for an invalid command line (spec/config.md §1)."""
    detected_hosts: list[str] = []

    def detect_default_host() -> str:
        detected_hosts.append(default_route_host())
        return detected_hosts[-1]

    try:
        options = read_arguments(arguments)
        if options.wants_help:
            _exit(0, usage_text())
        if options.values.get("version"):
            _exit(0, version_text())
        options = add_other_sources(options, environment)
        config = complete(resolve_older_names(options), detect_default_host)
        log = make_logger(config)
    except UsageError as error:
        print(f"{error}\n\n{usage_text()}", end="", file=sys.stderr)
        raise SystemExit(EXIT_USAGE) from None
    except ConfigError as error:
        text = f"error verifying flags, {str(error).rstrip('.')}. See 'kvserver --help'."
        print(text, file=sys.stderr)
        raise SystemExit(EXIT_INVALID) from None
    for level, message, extra in options.log_lines:
        getattr(log, level)(message, **extra)
    if any(detected_hosts):
        log.info("detected default host for advertise", host=detected_hosts[-1])
    for message, extra in warnings(config):
        log.warn(message, **extra)
    return config, log


def add_other_sources(options: Options, environment: Mapping[str, str]) -> Options:
    """Add the environment variables' values to the command-line `options`. If a config file is
    specified, return only that file's options instead.

    Raises `ConfigError` for an invalid value, an unreadable file, or a flag that is set both on the
    command line and by a variable."""
    path = options.values.get("config-file") or environment.get("ETCD_CONFIG_FILE", "")
    if not path:
        add_environment(options, environment)
        return options
    ignored_flags = sorted(set(options.values) - {"config-file"})
    file = read_file(path)
    refuse_ignored_cert_auth(file, options, environment)
    options = file
    options.values["config-file"] = path
    options.log("info", "loaded server configuration, other configuration command line flags and "
                "environment variables will be ignored if provided", path=path)  # fmt: skip
    if ignored_flags:
        options.log("warn", "flags are ignored because of --config-file", flags=ignored_flags)
    return options


def _exit(code: int, text: str) -> NoReturn:
    print(text, end="")
    raise SystemExit(code)


def default_route_host() -> str:
    """Return this machine's IP address on its default route, or "". No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # any address outside the local network would do
        except OSError:
            return ""
        return str(probe.getsockname()[0])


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
        parts.append(f"\n{group}:\n" + "".join(_flag_usage(flag) for flag in flags))
    return "".join(parts)


def _flag_usage(flag: Flag) -> str:
    text = flag.help or flag.name.replace("-", " ").capitalize() + "."
    value = f" {flag.kind.name}" if flag.kind.name else ""
    default = "" if flag.kind is BOOL and flag.default == "false" else flag.default
    # A help text that ends in brackets already states its default.
    default_text = f" [{default}]" if default and not text.endswith("]") else ""
    body = textwrap.fill(
        text + default_text,
        USAGE_WIDTH,
        initial_indent=USAGE_INDENT,
        subsequent_indent=USAGE_INDENT,
        break_on_hyphens=False,
        break_long_words=False,
    )
    return f"  --{flag.name}{value}\n{body}\n"
