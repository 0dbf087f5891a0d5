"""`keydeck reset-password`: gives an account a new, temporary password."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.db import connection, transaction

from console.models import Account, AuditRow
from console.serving.database_checks import check_database
from console.serving.database_record import refuse_other_database
from console.serving.first_start import ADMIN


class Command(BaseCommand):
    help = "Print a temporary password for an account and end its sessions."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("username", nargs="?", default=ADMIN, help="default: %(default)s")
        parser.add_argument(
            "--unlink",
            action="store_true",
            help="switch the account from single sign-on to a password",
        )
        parser.add_argument(
            "--data-dir", help="the console's data directory (default: ./data, or KEYDECK_DATA_DIR)"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Reset the password. Raises `CommandError` if the database is missing or isn't the
        console's, or if the account is missing, is disabled, or uses single sign-on and --unlink
        isn't given."""
        _require_existing_database()
        account = _account(options["username"])
        if account.identity and not options["unlink"]:
            raise CommandError(
                f"{account.username} uses single sign-on and has no password. Add --unlink to"
                " give it one instead."
            )
        with transaction.atomic():
            Account.objects.filter(pk=account.pk).update(identity="")
            password = account.reset_password()
            AuditRow.objects.create(
                account_name="(command line)",
                action="reset password",
                target=account.username,
                detail=f"unlinked from {account.identity}" if account.identity else "",
                outcome=AuditRow.Outcome.DONE,
            )
        self.stdout.write(f"Temporary password for {account.username}: {password}")
        self.stdout.write("It must be changed at the next sign-in.")


def _require_existing_database() -> None:
    """Fail instead of creating an empty database, or changing one that the console doesn't use."""
    refuse_other_database()
    name = settings.DATABASES["default"]["NAME"]
    if connection.vendor != "sqlite" or Path(name).exists():
        check_database()
        if Account._meta.db_table in connection.introspection.table_names():
            return
    raise CommandError(
        f"No console database was found at {name}. Use the same --data-dir, KEYDECK_DATA_DIR or"
        " KEYDECK_DATABASE_URL as for `keydeck serve`."
    )


def _account(username: str) -> Account:
    account = Account.objects.filter(username=username).first()
    if account is None:
        admins = Account.objects.filter(is_admin=True).values_list("username", flat=True)
        raise CommandError(f"There is no account named {username}. Admins: {', '.join(admins)}.")
    if not account.is_active:
        raise CommandError(f"{username} is disabled. An admin can enable it under Accounts.")
    return account
