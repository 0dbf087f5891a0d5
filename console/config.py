"""The console's environment variables, and the functions with which settings.py parses them."""

import hashlib
import logging
import math
import os
import re
import secrets
from collections.abc import Iterator
from importlib.util import find_spec
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit


class Variable(NamedTuple):
    """An environment variable. `default` is parsed like a user's value; `help` is Markdown."""

    default: str
    help: str


VARIABLES = {
    "KEYDECK_DATA_DIR": Variable(
        "",
        "The directory for the console's database, secret keys, uploads and local members. The "
        "default is the directory `data`.",
    ),
    "KEYDECK_DATABASE_URL": Variable(
        "",
        "The console's database, as `sqlite:///PATH` or `postgresql://USER:PASSWORD@HOST/NAME`, "
        "whose query may have libpq's parameters. The default is an SQLite file in the data "
        "directory.",
    ),
    "KEYDECK_SNAPSHOT_DIR": Variable(
        "", "The directory for saved backups. The default is `snapshots` in the data directory."
    ),
    "KEYDECK_UPLOAD_MIB": Variable("2048", "The maximum size of an uploaded backup, in MiB."),
    "KEYDECK_ALLOWED_HOSTS": Variable(
        "localhost,127.0.0.1,[::1]", "The console's host names, without ports, separated by commas."
    ),
    "KEYDECK_BASE_PATH": Variable(
        "", "The sub-path under which a proxy serves the console, such as `/keydeck`."
    ),
    "KEYDECK_HTTPS": Variable(
        "0",
        "Set it to `1` if browsers reach the console over HTTPS. This turns on secure cookies, "
        "HSTS and a redirect from HTTP to HTTPS.",
    ),
    "KEYDECK_BEHIND_PROXY": Variable(
        "0",
        "Set it to `1` to trust the header `X-Forwarded-Proto`. Do so only if a reverse proxy "
        "sets that header on every request.",
    ),
    "KEYDECK_TRUSTED_PROXIES": Variable(
        "", "Addresses or networks whose `X-Forwarded-For` is trusted, separated by commas."
    ),
    "KEYDECK_TRUSTED_ORIGINS": Variable(
        "",
        "Additional origins that may post forms and open WebSockets, such as "
        "`https://ops.example.com`, separated by commas.",
    ),
    "KEYDECK_SESSION_HOURS": Variable(
        "10", "The number of hours after sign-in at which a session expires."
    ),
    "KEYDECK_OIDC_ISSUER": Variable(
        "",
        "The issuer URL of the OpenID Connect provider for single sign-on. At the provider, "
        "register the console's page `login/sso/end` as the redirect URI.",
    ),
    "KEYDECK_OIDC_CLIENT_ID": Variable("", "The console's client ID at the provider."),
    "KEYDECK_OIDC_CLIENT_SECRET": Variable("", "The console's client secret at the provider."),
    "KEYDECK_OIDC_ROLES": Variable(
        "",
        "Maps the provider's groups to console roles, for example `platform=admin, "
        "shop=editor@CLUSTER`. CLUSTER is the name in the cluster's page addresses.",
    ),
    "KEYDECK_OIDC_GROUPS_CLAIM": Variable("groups", "The claim that lists a person's groups."),
    "KEYDECK_OIDC_SCOPE": Variable(
        "",
        "The scopes that the console requests. By default, these are `openid email profile`, and "
        "also `groups` if the provider offers that scope.",
    ),
    "KEYDECK_OIDC_NAME": Variable("Single sign-on", "The provider's name on the sign-in page."),
    "KEYDECK_CLUSTER_CERTIFICATES": Variable(
        "",
        "A directory with the files `ca.crt`, `tls.crt` and `tls.key`, which the console uses to "
        "connect to the cluster given with `serve --endpoints`. The console reloads the files when "
        "they change. If the new files are invalid, it keeps the previous certificates.",
    ),
    "KEYDECK_CLUSTER_ID": Variable(
        "",
        "The hexadecimal ID of the cluster given with `serve --endpoints`. `keydeck init`, `join` "
        "and `restore` set this variable. If it is set, the console's instructions use these "
        "commands, and the console doesn't print the admin's password at its first start.",
    ),
    "KEYDECK_FORMER_ENDPOINTS": Variable(
        "",
        "The client URLs of members from before a restore, separated by commas. The console raises "
        "an alert if the old cluster responds there. `keydeck restore` sets this variable.",
    ),
    "KEYDECK_CONSOLE_ADDRESS": Variable(
        "",
        "The IP address of the member on whose machine the console runs. The console warns before "
        "that member is removed or replaced. `keydeck init`, `join` and `restore` set this "
        "variable.",
    ),
    "KEYDECK_BACKUP_URL": Variable(
        "",
        "The directory or S3 URL to which `kvctl backup run` backs up the cluster given with "
        "`serve --endpoints`. The console monitors that backup, and restores keys from it.",
    ),
    "KEYDECK_MANAGED_CLUSTER": Variable(
        "",
        "`NAMESPACE/NAME` of the EtcdCluster behind `serve --endpoints`. The console then shows "
        "`kubectl` commands instead of changing its members.",
    ),
    "KEYDECK_SECRET_KEY": Variable(
        "",
        "The key that signs sessions. By default, the console creates a key in the data directory.",
    ),
    "KEYDECK_ENCRYPTION_KEY": Variable(
        "",
        "The key that encrypts stored credentials. It must be 32 bytes in base64. By default, the "
        "console creates a key in the data directory.",
    ),
    "KEYDECK_MEMBER_COMMAND": Variable(
        "", "The program that `serve` starts instead of `kvserver`, such as `etcd`."
    ),
    "KEYDECK_LOG_LEVEL": Variable("WARNING", "`DEBUG`, `INFO`, `WARNING` or `ERROR`."),
    "KEYDECK_DEBUG": Variable("0", "`1` turns on Django's debug mode. For development only."),
}


def text(name: str) -> str:
    """Return the value of one of `VARIABLES`, or its default if it isn't set."""
    return os.environ.get(name, VARIABLES[name].default)


def flag(name: str) -> bool:
    """Whether an environment variable is set to anything but "", 0, no, false or off."""
    return text(name).strip().lower() not in {"", "0", "no", "false", "off"}


def listed(name: str) -> list[str]:
    """Split a comma-separated environment variable into a list, without empty items."""
    return [word.strip() for word in text(name).split(",") if word.strip()]


def positive_number(name: str) -> float:
    """Read a positive number from an environment variable. Raises `ValueError` for other values."""
    try:
        number = float(text(name) or VARIABLES[name].default)
    except ValueError:
        number = 0
    if not 0 < number < math.inf:
        raise ValueError(f"{name} must be a positive number, not {text(name)!r}")
    return number


def log_level(name: str) -> str:
    """Read a log level from an environment variable. Raises `ValueError` for an unknown level."""
    level = (text(name) or VARIABLES[name].default).upper()
    if level not in logging.getLevelNamesMapping():
        raise ValueError(f"{name} must be DEBUG, INFO, WARNING or ERROR, not {text(name)!r}")
    return level


def base_path(name: str) -> str:
    """Read a URL path such as /keydeck. The result has no trailing slash, so the root is "". Raises
    `ValueError` if the value isn't such a path."""
    path = f"/{text(name).strip('/')}".rstrip("/")
    if not re.fullmatch(r"(/[\w~-][\w.~-]*)*", path, re.ASCII):
        raise ValueError(f"{name} must be a path such as /keydeck, without scheme and host")
    return path


def origins(name: str) -> list[str]:
    """Read a comma-separated list of origins such as https://example.com. Raises `ValueError` if an
    item isn't an origin."""
    urls = [word.rstrip("/") for word in listed(name)]
    if not all(re.fullmatch(r"https?://[^/]+", url) for url in urls):
        raise ValueError(f"{name} must list origins such as https://example.com, without a path")
    return urls


Network = IPv4Network | IPv6Network


def networks(name: str) -> list[Network]:
    """Read a comma-separated list of IP addresses and networks. Raises `ValueError` if an item is
    invalid."""
    try:
        return [ip_network(word, strict=False) for word in listed(name)]
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def client_address(peer: str, forwarded_for: str, proxies: list[Network]) -> str:
    """Return the client's IP address. `peer` is the address from which the connection came.

    If `peer` is one of the trusted `proxies`, the result is the last address in X-Forwarded-For
    that isn't a trusted proxy. Earlier addresses in that header are ignored, because they can be
    forged."""
    client = peer
    for word in reversed([*forwarded_for.split(","), peer]):
        try:
            address = ip_address(_without_port(word.strip()))
        except ValueError:
            return client
        address = getattr(address, "ipv4_mapped", None) or address
        client = str(address)
        if not any(address in network for network in proxies):
            return client
    return client


def _without_port(address: str) -> str:
    """Some proxies, such as Azure's Application Gateway, send `IPv4:port` or `[IPv6]:port`."""
    found = re.fullmatch(r"([\d.]+):\d+|\[(.+)\](?::\d+)?", address)
    return (found[1] or found[2]) if found else address


def read_or_random(path: Path) -> str:
    """Return the secret stored in the file `path`, or a new random secret if the file doesn't
    exist."""
    try:
        return path.read_text(encoding="ascii").strip()
    except FileNotFoundError:
        return secrets.token_urlsafe(64)


def cookie_name(purpose: str, secret_key: str) -> str:
    """Return the name of a cookie of the console that has `secret_key`. Each console needs separate
    names, because browsers share cookies between the ports of a host."""
    suffix = hashlib.sha256(f"cookie names {secret_key}".encode()).hexdigest()[:8]
    return f"keydeck_{purpose}_{suffix}"


def database_from_url(url: str | None, directory: Path) -> dict[str, Any]:
    """Convert a database URL to Django's database settings. Without a URL, use SQLite in
    `directory`. Raises `ValueError` if the URL is invalid or unsupported, or if the PostgreSQL
    driver is needed but not installed."""
    if not url:
        return sqlite(directory / "console.sqlite3")
    try:
        parts, hosts, ports = _split_database_url(url)
    except ValueError:  # hide this error, because its message may contain part of the password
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
    _ignore_inaccessible_home()
    options = {"connect_timeout": "5", "tcp_user_timeout": "15000", "keepalives_idle": "5"}
    options |= _query_parameters(parts)
    name = options.pop("dbname", unquote(parts.path.lstrip("/")))
    if not name and "service" not in options:
        raise ValueError("KEYDECK_DATABASE_URL needs a database name: postgresql://HOST/NAME")
    hosts = options.pop("host", hosts)
    if "," in hosts + options.get("hostaddr", ""):
        options.setdefault("target_session_attrs", "read-write")  # skip the standbys
    return {
        "ENGINE": "console.database",
        "NAME": name,
        "USER": options.pop("user", unquote(parts.username or "")),
        "PASSWORD": options.pop("password", unquote(parts.password or "")),
        "HOST": hosts,
        "PORT": options.pop("port", ports),
        "OPTIONS": options,
        "DISABLE_SERVER_SIDE_CURSORS": True,  # a pooler may change the session between two reads
    }


def _split_database_url(url: str) -> tuple[SplitResult, str, str]:
    """Return the URL without its servers, and their hosts and ports, each separated by commas. A
    host may be the percent-encoded directory of a socket.

    libpq's parser isn't used, because it would misread a password with `@` or `/` as a host, which
    then appears in error messages."""
    found = re.fullmatch(r"([^/]*//(?:[^/?#]*@)?)([^/?#]*)(.*)", url, re.DOTALL)
    before, listed_servers, after = found.groups() if found else (url, "", "")
    servers = [urlsplit(f"//{server}") for server in listed_servers.split(",")]
    hosts = ",".join(unquote(server.hostname or "") for server in servers)
    ports = ",".join(str(server.port or "") for server in servers)
    return urlsplit(before + after), hosts, ports


def _query_parameters(parts: SplitResult) -> Iterator[tuple[str, str]]:
    """Read a URL's query as libpq does, for which `+` and a password's `#` are plain characters."""
    query = parts.query
    if parts.fragment and re.search(r"password=[^&]*$", query):
        query += f"#{parts.fragment}"
    for name, value in parse_qsl(query.replace("+", "%2B")):
        if name == "options":  # `urlencode` writes the spaces around `-c` as `+`
            yield name, re.sub(r"(?<=-c)\+|\+(?=-)", " ", value)
        else:
            yield ("sslmode", "require") if (name, value) == ("ssl", "true") else (name, value)


def _ignore_inaccessible_home() -> None:
    """Keep libpq from looking for a client certificate in a home directory that it can't enter. It
    would give up TLS, and connect in plain text.

    That happens under systemd's ProtectHome, and when `reset-password` gives up root's rights."""
    try:
        os.stat(os.path.expanduser("~/.postgresql/postgresql.crt"))
    except PermissionError:
        os.environ.setdefault("PGSSLCERT", f"{os.devnull}/none")
    except OSError:
        pass  # libpq accepts a missing certificate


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
