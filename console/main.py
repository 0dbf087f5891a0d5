"""The entry points of `keydeck` (`main`) and `manage.py` (`manage`).

Both run the console's COMMANDS. `keydeck` also has the MACHINE_COMMANDS, which set up production
clusters. `manage.py` also has Django's commands for developers."""

from __future__ import annotations

import gc
import os
import sys
from argparse import ArgumentParser
from importlib import import_module
from pathlib import Path

from kvserver import __version__
from kvserver.platform.inherited import reset_inherited_state

COMMANDS = {
    "serve": "start the web console, with or without local members",
    "reset-password": "give an account a temporary password",
}
MACHINE_COMMANDS = {
    "init": "create a secure cluster on this machine",
    "invite": "write an invitation for another machine",
    "join": "make this machine a member, or replace a member",
    "certificate": "give an application a user and a certificate",
    "alias": "let clients use further DNS names or addresses",
    "restore": "replace a lost cluster from a backup or this machine's data",
    "leave": "retire this machine",
    "refresh": "renew this machine's certificates; a timer runs it",
}
SERVICE_DATA_DIR = Path("/var/lib/keydeck/console")
SERVICE_VARIABLES = Path("/etc/keydeck/console.env")
"""The data directory and the settings file of the unit `keydeck-console`."""


def main() -> None:
    reset_inherited_state()
    if _first_argument() in MACHINE_COMMANDS:
        from kvserver.machine.main import main as run_machine_command  # a slow import

        run_machine_command()
    parser = ArgumentParser(
        prog="keydeck",
        description="Runs the web console for Keydeck and etcd, and sets up production clusters.",
        epilog="Related commands: kvserver (the server), kvctl (the client), kvutl (data files).",
    )
    parser.add_argument("--version", action="version", version=f"keydeck {__version__}")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    for name, summary in (COMMANDS | MACHINE_COMMANDS).items():
        commands.add_parser(name, help=summary, add_help=False)
    chosen, arguments = parser.parse_known_args(sys.argv[1:] or ["--help"])
    if chosen.command in MACHINE_COMMANDS:
        parser.error(f"options must come after the command: keydeck {chosen.command} [OPTIONS]")
    _run(chosen.command, arguments)


def _first_argument() -> str:
    return sys.argv[1] if len(sys.argv) > 1 else ""


def _run(name: str, arguments: list[str]) -> None:
    """Run one of console/management/commands without the options that Django adds."""
    # Collect garbage rarely. Imports free nothing, and the objects of a parsed value are freed soon
    # without a collection.
    gc.set_threshold(20_000)
    import django
    from django.core.management import CommandError

    if name == "reset-password":
        _export_data_directory()
        _use_database_of_service()
        _become_owner_of_data()
    _load_settings()
    django.setup()
    command = import_module(f"console.management.commands.{name.replace('-', '_')}").Command()
    parser = ArgumentParser(prog=f"keydeck {name}", description=command.help, allow_abbrev=False)
    command.add_arguments(parser)
    try:
        command.handle(**vars(parser.parse_args(arguments)))
    except CommandError as error:
        sys.exit(f"Error: {error}")


def manage() -> None:
    reset_inherited_state()
    if _first_argument() in COMMANDS:
        main()
        return
    if _first_argument() == "test":
        sys.exit("Keydeck's tests use pytest. Run: make test")
    from django.conf import settings
    from django.core.management import CommandError, execute_from_command_line
    from django.db.backends.signals import connection_created

    from console.serving.data_directory import create_files

    _load_settings()
    try:
        create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
    except CommandError as error:
        sys.exit(f"Error: {error}")
    connection_created.connect(_check_first_connection)  # many commands need no database
    execute_from_command_line(sys.argv)


def _check_first_connection(**_: object) -> None:
    from django.db.backends.signals import connection_created

    from console.serving.database_checks import check_database

    connection_created.disconnect(_check_first_connection)
    check_database()


def _use_database_of_service() -> None:
    """If the data directory is that of the systemd service, default to the service's database."""
    from kvserver.tools.cli.environment_files import InvalidSettings, parse_variables, read_settings

    try:
        variables = parse_variables(read_settings(SERVICE_VARIABLES))
    except (OSError, InvalidSettings):
        return  # `database_record` still prevents the use of a wrong database
    service_directory = Path(variables.get("KEYDECK_DATA_DIR", SERVICE_DATA_DIR))
    directory = Path(os.environ.get("KEYDECK_DATA_DIR", ""))
    url = variables.get("KEYDECK_DATABASE_URL")
    if url and directory.resolve() == service_directory.resolve():
        os.environ.setdefault("KEYDECK_DATABASE_URL", url)


def _become_owner_of_data() -> None:
    """If root works on another user's data directory, continue as that user. Otherwise root would
    follow the links that the console could have put there."""
    directory = os.environ.get("KEYDECK_DATA_DIR", "")
    if os.geteuid() != 0 or not os.path.isdir(directory):
        return
    owner = os.stat(directory)
    if owner.st_uid != 0:
        os.setgroups([])
        os.setgid(owner.st_gid)
        os.setuid(owner.st_uid)


def _export_data_directory() -> None:
    # The settings depend on --data-dir, but are needed before a command can parse its options.
    for position, word in enumerate(sys.argv):
        if word == "--data-dir" and position + 1 < len(sys.argv):
            os.environ["KEYDECK_DATA_DIR"] = sys.argv[position + 1]
        elif word.startswith("--data-dir="):
            os.environ["KEYDECK_DATA_DIR"] = word.removeprefix("--data-dir=")


def _load_settings() -> None:
    _export_data_directory()
    # Overwrite the variable, because the user's shell may have set it for another project.
    os.environ["DJANGO_SETTINGS_MODULE"] = "console.settings"
    # gRPC would log a rejected certificate as "Corruption detected". The pages name the cause.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        import_module("console.settings")
    except ValueError as error:
        sys.exit(f"Error: {error}")
    except OSError as error:
        sys.exit(f"Error: {error}. Check --data-dir or KEYDECK_DATA_DIR, and its permissions.")
