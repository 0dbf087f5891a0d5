"""`keydeck certificate`: gives an application a user, a role and the files to connect with."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.auth.store import NoPasswordUser
from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import bounds
from kvserver.errors import AuthFailed
from kvserver.machine import checks
from kvserver.machine.certificates import read_files, write_certificate
from kvserver.machine.cluster import add_user_with_role
from kvserver.machine.machine import Machine
from kvserver.machine.steps import Step
from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.tools.cli.arguments import CommandFailed


def certificate_steps(
    machine: Machine,
    client: Client,
    name: str,
    prefixes: Sequence[str],
    directory: Path,
    *,
    uses_password: bool = False,
) -> list[Step]:
    """Return the steps that give the application `name` a user, access to `prefixes`, and a
    certificate in `directory`. With `uses_password`, a new user signs in with a generated password.

    Raises `CommandFailed` if the arguments are invalid, or conflict with existing users or files.
    Raises `CallFailed` if a request to the cluster fails."""
    if checks.checked_name(name) == "root":
        raise CommandFailed(f"Keydeck itself uses the user {name}: choose another name")
    if "" in prefixes:
        raise CommandFailed(
            "--prefix is empty, which would give access to all keys: name a prefix such as /app/"
        )
    is_new = name not in client.list_users().users
    if is_new and not prefixes:
        raise CommandFailed(f"there is no user {name}. To create it, add --prefix /{name}/")
    password_file = directory / "password"
    if not is_new:
        has_password = _has_password(client, name)
        if uses_password and not has_password:
            raise CommandFailed(
                f"the user {name} signs in with a certificate. Choose another name, or run `kvctl "
                f"user delete {name}` first"
            )
        uses_password = has_password
    # Omit the common name for a user with a password, because the JSON gateway rejects a
    # certificate that names a user (spec/auth.md §6).
    common_name = "" if uses_password else name
    _check_directory(machine, directory, common_name)

    def add_user() -> None:
        password = None
        if uses_password and is_new:
            if not password_file.exists():
                machine.write(password_file, secrets.token_urlsafe(24))
            password = password_file.read_text().strip()
        add_user_with_role(client, name, name, password)

    steps = []
    if prefixes:
        _refuse_shared_role(client, name)
    if is_new or (prefixes and name not in client.get_user(name).roles):
        steps.append(Step(f"Set up the user {name} with the role {name}", add_user))
    for prefix in prefixes:
        if not _is_granted(client, name, prefix):
            grant = partial(client.grant_permission, name, "readwrite", prefix, prefix=True)
            steps.append(
                Step(f"Let the user read and write all keys that begin with {prefix}", grant)
            )
    authority = machine.state.authorities.client
    write = partial(write_certificate, machine, directory, authority, common_name)
    text = f"Write ca.crt, tls.crt and tls.key to {directory}"
    if uses_password:
        text += f"; the application also signs in as {name}, with its password"
    return [*steps, Step(text, write)]


def _has_password(client: Client, name: str) -> bool:
    """Whether a user has a password. The API doesn't report that, so this tries to sign in with a
    random password and examines the error."""
    request = rpc_pb2.AuthenticateRequest(name=name, password=secrets.token_hex(16))
    try:
        client.read(lambda stubs: stubs.auth.Authenticate, request)
    except CallFailed as failure:
        if failure.message == NoPasswordUser.message:
            return False
        if failure.message != AuthFailed.message:
            raise
    return True


def _check_directory(machine: Machine, directory: Path, common_name: str) -> None:
    """Fail if the directory has the certificate of another user or cluster."""
    files = read_files(directory)
    has_other_certificate = files["ca.crt"] not in (
        b"",
        machine.state.authorities.client.certificate,
    )
    if files["tls.crt"]:
        subject = x509.load_pem_x509_certificate(files["tls.crt"]).subject
        names = [part.value for part in subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        if not names:
            names = [""]
        if names != [common_name]:
            has_other_certificate = True
    if has_other_certificate:
        raise CommandFailed(
            f"{directory} has a different certificate: choose another directory with --output"
        )


def _refuse_shared_role(client: Client, name: str) -> None:
    for user in client.list_users().users:
        if user != name and name in client.get_user(user).roles:
            raise CommandFailed(
                f"the user {user} has the role {name} too, and would get the same access. Choose "
                "another name, or omit --prefix to renew only the certificate"
            )


def _is_granted(client: Client, role: str, prefix: str) -> bool:
    if role not in client.list_roles().roles:
        return False
    key, end = bounds(prefix, b"", True)
    wanted = auth_pb2.Permission(permType="READWRITE", key=key, range_end=end)
    return wanted in client.get_role(role).perm
