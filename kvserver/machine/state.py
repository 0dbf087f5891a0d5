"""The JSON records that `keydeck init`, `join` and `restore` work with.

- `Settings` are shared by all machines, through a key in the cluster.
- An `Invitation` is the output of `keydeck invite`, with which a new machine joins.
- `State` is one machine's file /etc/keydeck/machine.json.
"""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import asdict, dataclass, field
from typing import Any

from cryptography.fernet import Fernet, InvalidToken

from kvserver.tls.authority import KeyPair, load_certificate
from kvserver.tools.cli.arguments import CommandFailed

FORMAT = 1
SETTINGS_KEY = "/keydeck/settings"


@dataclass(frozen=True, slots=True)
class Authorities:
    """The cluster's two certificate authorities (CAs); a restore keeps them. Clients have a
    separate CA, because members accept Raft messages from any holder of a peer certificate."""

    client: KeyPair
    peer: KeyPair


@dataclass(frozen=True, slots=True)
class Settings:
    """The facts that all machines share. The cluster has them in `SETTINGS_KEY`, and each machine
    and invitation has a copy."""

    cluster_id: int
    founded_at: float
    """The Unix time of `init`, or of the last restore."""
    addresses: list[str]
    """The IP addresses of the voters."""
    console_address: str
    """The address of the machine that runs the console and the backup."""
    backup: dict[str, str] = field(default_factory=dict)
    """The backup's variables, such as BACKUP_URL and credentials; empty without a backup."""
    server_variables: dict[str, str] = field(default_factory=dict)
    """The variables that all members should have, such as the quota."""
    former_addresses: list[str] = field(default_factory=list)
    """The addresses of members from before a restore that haven't joined the restored cluster."""
    version: int = 0
    """Grows with each change."""

    @property
    def backup_url(self) -> str:
        return self.backup.get("BACKUP_URL", "")


def newest(*copies: Settings | None) -> Settings:
    """Return the newest copy of the settings, ignoring None. In a tie, the first copy wins."""
    return max(filter(None, copies), key=lambda copy: (copy.founded_at, copy.version))


def encrypt(settings: Settings, authorities: Authorities) -> bytes:
    """Encrypt the settings for storage in `SETTINGS_KEY`, so that a client with access to that key
    can neither read the backup's credentials nor forge settings that root would apply."""
    return _cipher(authorities).encrypt(json.dumps(asdict(settings)).encode())


def decrypt(value: bytes, authorities: Authorities) -> Settings | None:
    """Return the settings in a value of `SETTINGS_KEY`, or None if the value wasn't encrypted with
    these `authorities`."""
    try:
        return Settings(**json.loads(_cipher(authorities).decrypt(value)))
    except InvalidToken:
        return None


def _cipher(authorities: Authorities) -> Fernet:
    key = hashlib.sha256(SETTINGS_KEY.encode() + authorities.peer.key).digest()
    return Fernet(base64.urlsafe_b64encode(key))


@dataclass(frozen=True, slots=True)
class Invitation:
    """All that an empty machine needs to join the cluster, or to restore it."""

    authorities: Authorities
    settings: Settings
    created_at: float
    """A Unix time."""


@dataclass(frozen=True, slots=True)
class State:
    """A machine's identity, and its copy of the cluster's CAs and settings."""

    authorities: Authorities
    settings: Settings
    name: str
    address: str
    command: str
    """The last command that set this machine up, such as "join --replace m3"."""
    is_finished: bool = False
    """Whether that command has run to its end."""

    @property
    def runs_console(self) -> bool:
        return self.address == self.settings.console_address


def to_json(record: Invitation | State) -> str:
    return json.dumps({"format": FORMAT, **asdict(record)}, default=bytes.decode, indent=2) + "\n"


def parse_invitation(text: str) -> Invitation:
    """Parse the output of `keydeck invite`. Raises `CommandFailed` if it is empty, damaged or from
    a newer Keydeck."""
    if not text.strip():
        raise CommandFailed("the invitation is empty: check that `keydeck invite` has succeeded")
    try:
        return Invitation(**_fields(text))
    except (ValueError, TypeError, LookupError, AttributeError):
        raise CommandFailed(
            "the invitation is damaged; expected the whole output of `keydeck invite`"
        ) from None


def parse_state(text: str, path: str) -> State:
    """Parse `text`, the content of the state file at `path`. Raises `CommandFailed` if it is
    damaged or from a newer Keydeck."""
    try:
        return State(**_fields(text))
    except (ValueError, TypeError, LookupError, AttributeError):
        raise CommandFailed(
            f"{path} is damaged: move it away, and run `keydeck join --replace` on this machine"
        ) from None


def _fields(text: str) -> dict[str, Any]:
    fields: dict[str, Any] = json.loads(text)
    if fields.pop("format") > FORMAT:
        raise CommandFailed("the cluster uses a newer Keydeck: upgrade this machine first")
    pairs = {name: _key_pair(**pair) for name, pair in fields["authorities"].items()}
    fields["authorities"] = Authorities(**pairs)
    fields["settings"] = Settings(**fields["settings"])
    return fields


def _key_pair(certificate: str, key: str) -> KeyPair:
    pair = KeyPair(certificate.encode(), key.encode())
    if load_certificate(pair) is None:
        raise ValueError("the key doesn't match the certificate")
    return pair
