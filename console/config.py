"""Reading the console's configuration from environment and files."""

import os
import secrets
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit


def flag(name: str) -> bool:
    """Whether an environment variable is set to anything but "", 0, no, false or off."""
    return os.environ.get(name, "").strip().lower() not in {"", "0", "no", "false", "off"}


def listed(name: str, default: str) -> list[str]:
    """Split a comma-separated environment variable into a list, without empty items."""
    return [word.strip() for word in os.environ.get(name, default).split(",") if word.strip()]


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
    parts = urlsplit(url)
    if parts.scheme == "sqlite":
        return sqlite(Path(unquote(parts.path)))
    if parts.scheme not in {"postgres", "postgresql"}:
        raise ValueError(
            f"KEYDECK_DATABASE_URL: {parts.scheme!r} is not supported; use sqlite or postgresql"
        )
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": unquote(parts.path.lstrip("/")),
        "USER": unquote(parts.username or ""),
        "PASSWORD": unquote(parts.password or ""),
        "HOST": parts.hostname or "",
        "PORT": str(parts.port or ""),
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
