"""The console as a Django application."""

from typing import Any

from django.apps import AppConfig
from django.core.management import CommandError
from django.db import connections
from django.db.models.signals import pre_migrate


class ConsoleConfig(AppConfig):
    name = "console"
    verbose_name = "Keydeck console"

    def ready(self) -> None:
        pre_migrate.connect(reject_outdated_database, sender=self)


def reject_outdated_database(using: str, **kwargs: Any) -> None:
    """Reject a database that was created by an older, incomplete version of `0001_initial`.

    Django would consider that database up to date although tables are missing."""
    connection = connections[using]
    tables = connection.introspection.table_names()
    if "console_account" in tables and "console_visitedkey" not in tables:
        raise CommandError(
            f"The console's database {connection.settings_dict['NAME']} was created by an early"
            " development version and can't be upgraded. Start commit 48ab9e6 with it once, or"
            " delete it to lose only the console's accounts, connections, audit log and charts."
        )
