"""The rules for the settings that machines share.

Root writes these settings into the services' files. But the holder of an invitation can forge them,
so they must not be able to run code, or to open a system directory to a service. The checks do no
I/O, and raise `InvalidSetting`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from pathlib import PurePath

from kvserver.tools.cli.arguments import CommandFailed

DIRECTORY_VARIABLES = ("ETCD_DATA_DIR", "ETCD_WAL_DIR", "ETCD_CONFIG_FILE")
BACKUP_VARIABLES = (
    *("BACKUP_URL", "BACKUP_KEEP", "BACKUP_RESTORED_FROM"),
    *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"),
    *("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_CA_BUNDLE"),
    *("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    *("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "AWS_REQUEST_PAYER", "AWS_CHECKSUM_ALGORITHM"),
    *("AWS_SERVER_SIDE_ENCRYPTION", "AWS_SSE_KMS_KEY_ID", "AWS_SSE_BUCKET_KEY_ENABLED"),
    "AWS_SSE_CUSTOMER_KEY_BASE64",
)
"""The shared variables of the backup. Root's `kvctl` gets them too, and others could make it send a
file to a server (AWS_WEB_IDENTITY_TOKEN_FILE)."""
SYSTEM_DIRECTORIES = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/run", "/sbin", "/sys", "/usr"),
    *("/opt/keydeck", "/var/lib/keydeck/console", "/var/lib/keydeck/server", "/var/spool"),
)
DNS_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}")


class InvalidSetting(CommandFailed):
    """A setting breaks a rule of this module."""


def is_server_variable(name: str) -> bool:
    """Whether a variable of `server.env` may be shared. Variables such as LD_PRELOAD may not."""
    return bool(re.fullmatch(r"ETCD_[A-Z0-9_]+", name)) and name not in DIRECTORY_VARIABLES


def is_backup_variable(name: str) -> bool:
    """Whether a variable of `backup.env` may be shared."""
    return name in BACKUP_VARIABLES


def check_variables(variables: Mapping[str, str], is_shared: Callable[[str], bool]) -> None:
    for name, value in variables.items():
        if not is_shared(name):
            raise InvalidSetting(f"the variable {name!r} can't be shared between machines")
        if not value.isprintable():
            raise InvalidSetting(f"{name} must not contain a line break or a control character")


def check_backup_url(url: str) -> None:
    if url.startswith("s3://"):
        return
    # The path is written between quotation marks in a systemd unit.
    is_plain = url.isprintable() and re.fullmatch(r"/[^/\\\"][^\\\"]*", url)
    if not is_plain or os.path.normpath(url) != url.removesuffix("/"):
        raise InvalidSetting(
            f"the backup's location {url!r} must be an s3:// URL, or an absolute path without "
            "quotation marks and backslashes"
        )
    path = PurePath(url)
    for directory in map(PurePath, SYSTEM_DIRECTORIES):
        if path.is_relative_to(directory) or directory.is_relative_to(path):
            raise InvalidSetting(f"{url} is a system directory: choose another for the backup")


def is_address(text: str) -> bool:
    """Whether `text` is an IP address. An IPv6 zone isn't allowed, because it can be any text."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def check_address(text: str) -> None:
    if not is_address(text):
        raise InvalidSetting(f"{text!r} is not an IP address")


def check_alias(text: str) -> None:
    if not (is_address(text) or DNS_NAME.fullmatch(text)):
        raise InvalidSetting(
            f"{text!r} is not a valid alias; expected a DNS name or an IP address, without a port"
        )
