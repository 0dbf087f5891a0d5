"""Reading the console's configuration from environment and files."""

import logging
import math
import os
import re
import secrets
from importlib.util import find_spec
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit


def flag(name: str) -> bool:
    """Whether an environment variable is set to anything but "", 0, no, false or off."""
    return os.environ.get(name, "").strip().lower() not in {"", "0", "no", "false", "off"}


def listed(name: str, default: str) -> list[str]:
    """Split a comma-separated environment variable into a list, without empty items."""
    return [word.strip() for word in os.environ.get(name, default).split(",") if word.strip()]


def positive_number(name: str, default: float) -> float:
    try:
        number = float(os.environ.get(name) or default)
    except ValueError:
        number = 0
    if not 0 < number < math.inf:
        raise ValueError(f"{name} must be a positive number")
    return number


def log_level(name: str) -> str:
    level = (os.environ.get(name) or "WARNING").upper()
    if level not in logging.getLevelNamesMapping():
        raise ValueError(f"{name} must be DEBUG, INFO, WARNING or ERROR")
    return level


def base_path(name: str) -> str:
    """Read a URL path such as /keydeck. It has no trailing slash, so the root is empty."""
    path = f"/{os.environ.get(name, '').strip('/')}".rstrip("/")
    if not re.fullmatch(r"(/[\w~-][\w.~-]*)*", path, re.ASCII):
        raise ValueError(f"{name} must be a path such as /keydeck, without scheme and host")
    return path


def origins(name: str) -> list[str]:
    """Read a comma-separated list of origins such as https://example.com."""
    found = [word.rstrip("/") for word in listed(name, "")]
    if not all(re.fullmatch(r"https?://[^/]+", word) for word in found):
        raise ValueError(f"{name} must list origins such as https://example.com, without a path")
    return found


Network = IPv4Network | IPv6Network


def networks(name: str) -> list[Network]:
    """Parse an environment variable with comma-separated IP addresses and networks."""
    try:
        return [ip_network(word, strict=False) for word in listed(name, "")]
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def client_address(peer: str, forwarded_for: str, proxies: list[Network]) -> str:
    """Return the client's IP address. If `peer` is a trusted proxy, that is the last address in
    X-Forwarded-For that isn't a trusted proxy; earlier addresses can be forged."""
    found = peer
    for word in reversed([*forwarded_for.split(","), peer]):
        try:
            address = ip_address(word.strip())
        except ValueError:
            return found
        address = getattr(address, "ipv4_mapped", None) or address
        found = str(address)
        if not any(address in network for network in proxies):
            return found
    return found


def read_or_random(path: Path) -> str:
    """Return the secret stored in the file `path`, or a new random secret if the file doesn't
    exist."""
    try:
        return path.read_text(encoding="ascii").strip()
    except FileNotFoundError:
        return secrets.token_urlsafe(64)


def database_from_url(url: str | None, directory: Path) -> dict[str, Any]:
    """Convert a database URL to Django's database settings. Without a URL, use SQLite in
    `directory`."""
    if not url:
        return sqlite(directory / "console.sqlite3")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:  # its message could contain a part of the password
        raise ValueError(
            "KEYDECK_DATABASE_URL is not a valid URL; percent-encode special characters in the"
            " password"
        ) from None
    if parts.scheme == "sqlite":
        return sqlite(Path(unquote(parts.path)))
    if parts.scheme not in {"postgres", "postgresql"}:
        raise ValueError(
            f"KEYDECK_DATABASE_URL: {parts.scheme!r} is not supported; use sqlite or postgresql"
        )
    if find_spec("psycopg") is None:
        raise ValueError(
            "KEYDECK_DATABASE_URL selects PostgreSQL, but its driver is not installed. Install"
            " Keydeck with the postgres extra: pip install '.[postgres]'"
        )
    if not parts.path.strip("/"):
        raise ValueError("KEYDECK_DATABASE_URL needs a database name: postgresql://HOST/NAME")
    timeouts = {"connect_timeout": "5", "tcp_user_timeout": "15000", "keepalives_idle": "5"}
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": unquote(parts.path.lstrip("/")),
        "USER": unquote(parts.username or ""),
        "PASSWORD": unquote(parts.password or ""),
        "HOST": parts.hostname or "",
        "PORT": str(port or ""),
        "OPTIONS": timeouts | dict(parse_qsl(parts.query)),
    }


def sqlite(path: Path) -> dict[str, Any]:
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": path,
        "OPTIONS": {
            # Writers queue for the lock at BEGIN instead of failing at their first write.
            "transaction_mode": "IMMEDIATE",
            "timeout": 10,
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL",
        },
    }
