"""The JSON records that `keydeck init`, `join` and `restore` work with.

- `Settings` are shared by all machines, through a key in the cluster.
- An `Invitation` is the output of `keydeck invite`, with which a new machine joins.
- `State` is one machine's file /etc/keydeck/machine.json.

A later version may add fields. Each record keeps them in `unknown`, and writes them back. Earlier
versions shared more variables, such as AWS_PROFILE. Those are dropped when a record is read.
"""

from __future__ import annotations

import base64
import hashlib
import json
import sys
from dataclasses import asdict, dataclass, field, fields
from typing import Any, TypeVar

from cryptography.fernet import Fernet, InvalidToken

from kvserver.machine import validation
from kvserver.tls.authority import KeyPair, load_certificate
from kvserver.tools.cli.arguments import CommandFailed

FORMAT = 1
SETTINGS_KEY = "/keydeck/settings"
MALFORMED = (ValueError, TypeError, LookupError, AttributeError)
"""The errors that JSON of the wrong shape causes."""


@dataclass(frozen=True, slots=True)
class Authorities:
    """The cluster's two certificate authorities (CAs); a restore keeps them. Clients have a
    separate CA, because members accept Raft messages from any holder of a peer certificate."""

    client: KeyPair
    peer: KeyPair
    unknown: dict[str, Any] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class Settings:
    """The facts that all machines share. The cluster has them in `SETTINGS_KEY`, and each machine
    and invitation has a copy. Raises `InvalidSetting` if a value isn't safe to apply."""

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
    aliases: list[str] = field(default_factory=list)
    """Further DNS names and IP addresses at which clients reach the members."""
    replaced_revisions: dict[str, int] = field(default_factory=dict)
    """Maps the hexadecimal ID of each cluster that a restore has replaced to its last revision that
    the restore knew of. The user hasn't agreed to lose any later write."""
    unknown: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for address in (*self.addresses, *self.former_addresses, self.console_address):
            validation.check_address(address)
        for alias in self.aliases:
            validation.check_alias(alias)
        validation.check_variables(self.server_variables, validation.is_server_variable)
        validation.check_variables(self.backup, validation.is_backup_variable)
        if self.backup:
            validation.check_backup_url(self.backup_url)

    @property
    def replaced_ids(self) -> set[int]:
        return {int(hex_id, 16) for hex_id in self.replaced_revisions}

    def replaced_revision(self, cluster_id: int) -> int:
        """Return 0 if this cluster hasn't replaced the cluster with that ID."""
        return self.replaced_revisions.get(f"{cluster_id:x}", 0)

    @property
    def backup_url(self) -> str:
        return self.backup.get("BACKUP_URL", "")


def newest(*copies: Settings | None) -> Settings:
    """Return the newest copy of the settings, ignoring None. In a tie, the first copy wins."""
    return max(filter(None, copies), key=lambda copy: (copy.founded_at, copy.version))


def encrypt(settings: Settings, authorities: Authorities) -> bytes:
    """Encrypt the settings for storage in `SETTINGS_KEY`, so that a client with access to that key
    can neither read the backup's credentials nor forge settings that root would apply."""
    return _cipher(authorities).encrypt(json.dumps(_to_dict(settings)).encode())


def decrypt(value: bytes, authorities: Authorities) -> Settings | None:
    """Return the settings in a value of `SETTINGS_KEY`, or None if the value wasn't encrypted with
    these `authorities`. Invalid settings are reported, and count as None too."""
    try:
        return _settings(json.loads(_cipher(authorities).decrypt(value)))
    except InvalidToken:
        return None
    except (validation.InvalidSetting, *MALFORMED) as error:
        print(
            f"Warning: Ignoring invalid settings in {SETTINGS_KEY}: {error}. They were written "
            "with the private keys of the CAs, so these keys may have leaked.",
            file=sys.stderr,
        )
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
    unknown: dict[str, Any] = field(default_factory=dict)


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
    """Whether that command has made the member ready for use."""
    host_names: list[str] = field(default_factory=list)
    """The machine's DNS names. They are stored, so that a renewal doesn't depend on DNS."""
    has_later_variables: bool = False
    """Whether `server.env` has been given the `LATER_SERVER_VARIABLES` (services.py)."""
    unknown: dict[str, Any] = field(default_factory=dict)

    @property
    def runs_console(self) -> bool:
        return self.address == self.settings.console_address


Record = TypeVar("Record", Authorities, Settings, Invitation, State)


def to_json(record: Invitation | State) -> str:
    values = {"format": FORMAT, **_to_dict(record)}
    return json.dumps(values, default=bytes.decode, indent=2) + "\n"


def parse_invitation(text: str) -> Invitation:
    """Parse the output of `keydeck invite`. Raises `CommandFailed` if it is empty, damaged or from
    a newer Keydeck."""
    if not text.strip():
        raise CommandFailed("the invitation is empty: check that `keydeck invite` has succeeded")
    try:
        return _from_dict(Invitation, _parse(text))
    except MALFORMED:
        raise CommandFailed(
            "the invitation is damaged; expected the whole output of `keydeck invite`"
        ) from None


def parse_state(text: str, path: str) -> State:
    """Parse `text`, the content of the state file at `path`. Raises `CommandFailed` if it is
    damaged or from a newer Keydeck."""
    try:
        return _from_dict(State, _parse(text))
    except validation.InvalidSetting as error:
        raise CommandFailed(f"{path} has an invalid setting: {error}") from None
    except MALFORMED:
        raise CommandFailed(
            f"{path} is damaged: move it away, and run `keydeck join --replace` on this machine"
        ) from None


def _to_dict(record: Authorities | Settings | Invitation | State) -> dict[str, Any]:
    values = asdict(record)
    del values["unknown"]
    if isinstance(record, Invitation | State):
        values["authorities"] = _to_dict(record.authorities)
        values["settings"] = _to_dict(record.settings)
    return record.unknown | values


def _from_dict(kind: type[Record], values: dict[str, Any]) -> Record:
    names = {known.name for known in fields(kind)} - {"unknown"}
    known = {name: value for name, value in values.items() if name in names}
    unknown = {name: value for name, value in values.items() if name not in names}
    return kind(**known, unknown=unknown)


def _settings(values: dict[str, Any]) -> Settings:
    """Build `Settings` from stored values, without the variables that may not be shared."""
    for name, is_shared in (
        ("backup", validation.is_backup_variable),
        ("server_variables", validation.is_server_variable),
    ):
        stored = values.get(name, {})
        values[name] = {variable: text for variable, text in stored.items() if is_shared(variable)}
    return _from_dict(Settings, values)


def _parse(text: str) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(text)
    if values.pop("format") > FORMAT:
        raise CommandFailed("the cluster uses a newer Keydeck: upgrade this machine first")
    authorities = values["authorities"]
    pairs = {name: _key_pair(authorities[name]) for name in ("client", "peer")}
    values["authorities"] = _from_dict(Authorities, authorities | pairs)
    values["settings"] = _settings(values["settings"])
    return values


def _key_pair(values: dict[str, str]) -> KeyPair:
    pair = KeyPair(values["certificate"].encode(), values["key"].encode())
    if load_certificate(pair) is None:
        raise ValueError("the private key doesn't match the certificate")
    return pair
