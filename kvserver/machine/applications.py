"""`keydeck certificate`: gives an application a user, a role and the files to connect with.

A certificate that names a user can't be revoked: it works whenever a user has that name. So the
command also creates a role with the name. It outlasts a deleted user, and shows that the name was
used, even if the deletion left no mark (admin/access/deleted_users.py).
"""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.admin.access import commands, logins
from kvserver.admin.access.deleted_users import mark_of
from kvserver.client import Client
from kvserver.client.key_ranges import bounds
from kvserver.machine import checks
from kvserver.machine.certificates import read_files
from kvserver.machine.machine import Machine
from kvserver.machine.steps import Step
from kvserver.proto import auth_pb2
from kvserver.tls.authority import is_current, issue
from kvserver.tools.cli.arguments import CommandFailed

OTHER_DIRECTORY = "choose another directory with --output"


@dataclass(frozen=True, slots=True)
class Application:
    """The arguments of `keydeck certificate`."""

    name: str
    directory: Path
    prefixes: Sequence[str]
    is_root: bool
    uses_password: bool

    @property
    def common_name(self) -> str:
        """The user that the certificate names. It is empty for a user with a password, because
        etcd's JSON gateway rejects a certificate that names a user (spec/auth.md §6)."""
        return "" if self.uses_password else self.name

    @property
    def password_file(self) -> Path:
        return self.directory / "password"


def certificate_steps(machine: Machine, client: Client, app: Application) -> list[Step]:
    """Return the steps that give an application its user, its access and its files.

    Raises `CommandFailed` if the arguments are invalid, or conflict with existing users or files.
    Raises `CallFailed` if a request to the cluster fails."""
    _check_arguments(app)
    is_new = app.name not in client.list_users().users
    if is_new:
        _check_new_user(client, app)
        user = Step(f"Create the user {app.name}", partial(_add_user, machine, client, app))
    else:
        app = _with_existing_user(client, app)
        means = "its existing password" if app.uses_password else "any certificate for that name"
        user = _keep(f"the user {app.name}, who authenticates with {means}")
    if app.prefixes:
        _refuse_shared_role(client, app.name)
    _refuse_shared_directory(app.directory)
    _refuse_other_files(machine, client, app, is_new)

    authority = machine.state.authorities.client
    if is_current(read_files(app.directory), authority, (), machine.system.now()):
        certificate = _keep("tls.crt and tls.key")
    else:
        certificate = Step("Write tls.crt and tls.key", partial(_write_certificate, machine, app))
    return [
        Step(f"Write ca.crt to {app.directory}", partial(_write_ca, machine, app.directory)),
        user,
        *_role_steps(client, app, [] if is_new else client.get_user(app.name).roles),
        certificate,
    ]


def _keep(what: str) -> Step:
    return Step(f"Keep {what}", lambda: None)


def _check_arguments(app: Application) -> None:
    if checks.checked_name(app.name) == "root":
        raise CommandFailed("Keydeck itself uses the user root: choose another name")
    if "" in app.prefixes:
        raise CommandFailed(
            "--prefix is empty, which would give access to all keys: specify a prefix such as /app/"
        )
    if app.is_root and app.prefixes:
        raise CommandFailed("--root gives access to all keys: choose either --root or --prefix")


# The user


def _check_new_user(client: Client, app: Application) -> None:
    name = app.name
    roles = client.list_roles().roles
    command = commands.add_user(name, has_password=app.uses_password)
    advice = (
        "its old certificates would work again: choose another name. To use this name anyway, "
        f"first run `{command}`"
    )
    if mark_of(name) in roles:
        raise CommandFailed(f"the user {name} was deleted, and {advice}")
    if name in roles:
        raise CommandFailed(
            f"there is no user {name}, but there is {_role_text(client, name)}. If the user was "
            f"deleted, {advice}"
        )
    if not (app.prefixes or app.is_root):
        raise CommandFailed(f"there is no user {name}. To create it, add --prefix /{name}/")


def _with_existing_user(client: Client, app: Application) -> Application:
    """Return `app` with `uses_password` set to how its user signs in."""
    has_password = logins.has_password(client, app.name)
    if app.uses_password and not has_password:
        raise CommandFailed(
            f"the user {app.name} authenticates with a certificate: choose another name"
        )
    if app.is_root and has_password and not app.uses_password:
        raise CommandFailed(
            f"the user {app.name} has a password, which would give full access. Choose another "
            "name, or add --password"
        )
    return replace(app, uses_password=has_password)


def _add_user(machine: Machine, client: Client, app: Application) -> None:
    password = None
    if app.uses_password:
        # Write the file first, so that an interruption leaves no user with an unknown password.
        password = secrets.token_urlsafe(24)
        machine.write(app.password_file, password)
    client.add_user(app.name, password)


# The roles


def _refuse_shared_role(client: Client, name: str) -> None:
    for user in client.list_users().users:
        if user != name and name in client.get_user(user).roles:
            raise CommandFailed(
                f"the user {user} has the role {name} too, and would get the same access. Choose "
                "another name, or omit --prefix to get only a certificate"
            )


def _role_steps(client: Client, app: Application, held_roles: Sequence[str]) -> Iterator[Step]:
    name = app.name
    for role in held_roles:
        yield _keep(_role_text(client, role))
    role_exists = name in client.list_roles().roles
    if not role_exists and (app.prefixes or app.common_name):
        yield Step(f"Create the role {name}", partial(client.add_role, name))
    if app.is_root and "root" not in held_roles:
        text = _role_text(client, "root")
        yield Step(f"Give the user {text}", partial(client.grant_role, name, "root"))
    if app.prefixes and name not in held_roles:
        text = _role_text(client, name) if role_exists else "that role"
        yield Step(f"Give the user {text}", partial(client.grant_role, name, name))
    for prefix in app.prefixes:
        key, end = bounds(prefix, b"", True)
        wanted = auth_pb2.Permission(permType="READWRITE", key=key, range_end=end)
        if not role_exists or wanted not in client.get_role(name).perm:
            grant = partial(client.grant_permission, name, "readwrite", prefix, prefix=True)
            yield Step(f"Let the user read and write all keys that begin with {prefix}", grant)


def _role_text(client: Client, role: str) -> str:
    if role == "root":
        return "the role root, which grants full access"
    grants = ", ".join(map(_permission_text, client.get_role(role).perm))
    return f"the role {role!r}, which grants {grants or 'nothing'}"


def _permission_text(permission: auth_pb2.Permission) -> str:
    kind = auth_pb2.Permission.Type.Name(permission.permType).lower()
    key = permission.key.decode(errors="replace")
    end = permission.range_end.decode(errors="replace")
    if not end:
        return f"{kind} access to the key {key!r}"
    if end == "\0":
        return f"{kind} access to all keys from {key!r}"
    if (permission.key, permission.range_end) == bounds(permission.key, b"", True):
        return f"{kind} access to the prefix {key!r}"
    return f"{kind} access to the range [{key!r}, {end!r})"


# The files


def _refuse_shared_directory(directory: Path) -> None:
    """Fail if another account could put files into the directory, or replace the directory."""
    trusted_owners = (0, os.geteuid(), int(os.environ.get("SUDO_UID", "0")))
    target = Path(os.path.realpath(directory))
    for path in (directory, *directory.parents, target, *target.parents):
        if not os.path.lexists(path):
            continue
        status = path.lstat()
        is_shared = stat.S_ISDIR(status.st_mode) and status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        # In a sticky directory such as /tmp, an account can replace only its own entries.
        is_sticky_parent = path != target and status.st_mode & stat.S_ISVTX
        if status.st_uid not in trusted_owners or (is_shared and not is_sticky_parent):
            access = f"owner {status.st_uid}, permissions {stat.filemode(status.st_mode)}"
            raise CommandFailed(f"another account can change {path} ({access}): {OTHER_DIRECTORY}")


def _refuse_other_files(machine: Machine, client: Client, app: Application, is_new: bool) -> None:
    """Fail if the directory has files that aren't from an earlier run for this user."""
    files = read_files(app.directory)
    has_files = any(files.values()) or app.password_file.exists()
    if has_files and files["ca.crt"] != machine.state.authorities.client.certificate:
        raise CommandFailed(
            f"{app.directory} has files that don't belong to this cluster: {OTHER_DIRECTORY}"
        )
    if files["tls.crt"] and (is_new or _common_name(files["tls.crt"]) != app.common_name):
        raise CommandFailed(
            f"{app.directory} has the certificate of another user or a deleted one: "
            f"{OTHER_DIRECTORY}"
        )
    gets_new_password = is_new and app.uses_password
    if app.password_file.exists() and not gets_new_password:
        password = app.password_file.read_text(errors="replace").strip()
        if logins.login_error(client, app.name, password):
            raise CommandFailed(
                f"{app.directory} has a password that isn't valid for {app.name}: {OTHER_DIRECTORY}"
            )


def _common_name(certificate: bytes) -> str:
    subject = x509.load_pem_x509_certificate(certificate).subject
    return "".join(str(part.value) for part in subject.get_attributes_for_oid(NameOID.COMMON_NAME))


def _write_ca(machine: Machine, directory: Path) -> None:
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    _refuse_shared_directory(directory)  # another account may have created it since the check
    certificate = machine.state.authorities.client.certificate
    machine.write(directory / "ca.crt", certificate.decode(), 0o644)


def _write_certificate(machine: Machine, app: Application) -> None:
    """Write a new key, and a certificate that expires with the CA. Nothing monitors the expiry of
    an application's certificate, but `doctor` and the alerts report that of the CA."""
    authority = machine.state.authorities.client
    end = x509.load_pem_x509_certificate(authority.certificate).not_valid_after_utc.timestamp()
    now = machine.system.now()
    pair = issue(authority, app.common_name, (), now, end - now)
    machine.write(app.directory / "tls.key", pair.key.decode())
    machine.write(app.directory / "tls.crt", pair.certificate.decode(), 0o644)
