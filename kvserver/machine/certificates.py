"""Issues and renews the certificates of a machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvserver.machine.machine import CONSOLE_USER, SERVER_USER, Machine
from kvserver.tls.authority import KeyPair, is_current, issue, load_certificate

LIFETIME_SECONDS = 365 * 86400.0


def renew_certificates(machine: Machine) -> list[str]:
    """Issue the certificates that are missing or in the last third of their lifetime, and return
    their names. The programs read them without a restart."""
    state = machine.state
    client_ca = state.authorities.client
    # A client is signed in as the user that its certificate's common name specifies. A member's
    # common name contains a space, so that it doesn't match a user.
    member = f"member {state.name}"
    own_hosts = [state.address, state.name, "127.0.0.1", "localhost", *state.host_names]
    hosts = list(dict.fromkeys([*own_hosts, *state.settings.aliases]))
    # List all addresses of this machine, because a peer must connect from an address in its
    # certificate, and the routing table chooses that address.
    peer_hosts = sorted({state.address, "127.0.0.1", *machine.system.addresses()})
    wanted = [
        ("server", client_ca, member, hosts, SERVER_USER),
        ("peer", state.authorities.peer, member, peer_hosts, SERVER_USER),
        ("root", client_ca, "root", [], "root"),
        # The console and the backup sign in as root. Separate users would need the role root
        # anyway, and their names could conflict with users in restored data.
        ("console", client_ca, "root", [], CONSOLE_USER),
        ("backup", client_ca, "root", [], CONSOLE_USER),
    ]
    renewed = []
    for name, authority, common_name, names, group in wanted:
        directory = machine.etc / name
        if not is_current(read_files(directory), authority, names, machine.system.now()):
            _write_certificate(machine, directory, authority, common_name, names, group)
            renewed.append(name)
    return renewed


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the content of a certificate's three files, by name. A missing file is empty."""
    paths = [directory / name for name in ("ca.crt", "tls.crt", "tls.key")]
    return {path.name: path.read_bytes() if path.exists() else b"" for path in paths}


def _write_certificate(
    machine: Machine,
    directory: Path,
    authority: KeyPair,
    common_name: str,
    hosts: Sequence[str],
    group: str,
) -> None:
    """Issue a certificate into `directory`. Only root and `group` can read its private key.

    A renewal keeps the key, so that a running program never reads a certificate and a key that
    don't match."""
    files = read_files(directory)
    old = KeyPair(files["tls.crt"], files["tls.key"])
    renews = old if load_certificate(old) else None
    pair = issue(authority, common_name, hosts, machine.system.now(), LIFETIME_SECONDS, renews)
    key_mode = 0o600 if group == "root" else 0o640
    machine.write(directory / "tls.key", pair.key.decode(), key_mode, group)
    machine.write(directory / "tls.crt", pair.certificate.decode(), 0o644)
    machine.write(directory / "ca.crt", authority.certificate.decode(), 0o644)
