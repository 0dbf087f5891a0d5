"""Gives accounts and connections IDs that their audit rows keep after a removal."""

import secrets
from functools import partial
from typing import Any

from django.db import migrations, models

new_uid = partial(secrets.token_hex, 8)
NOT_ACCOUNTS = ("", "schedule", "single sign-on", "(command line)")
"""The authors of audit rows that no account has written."""


def fill_ids(apps: Any, schema_editor: Any) -> None:
    """Give each account and connection an ID, and copy it to its rows. The rows of those that were
    already removed have only a name, and get one ID for each name."""
    log = apps.get_model("console", "AuditRow").objects
    for kind, rows in (
        ("account", log.exclude(account_name__in=NOT_ACCOUNTS)),
        ("cluster", log.exclude(cluster_name="")),
    ):
        objects = apps.get_model("console", kind).objects
        for pk in list(objects.values_list("pk", flat=True)):
            uid = new_uid()
            objects.filter(pk=pk).update(uid=uid)
            rows.filter(**{kind: pk}).update(**{f"{kind}_uid": uid})
        orphans = rows.filter(**{kind: None}).order_by()
        for name in list(orphans.values_list(f"{kind}_name", flat=True).distinct()):
            orphans.filter(**{f"{kind}_name": name}).update(**{f"{kind}_uid": new_uid()})


class Migration(migrations.Migration):
    dependencies = [("console", "0005_damaged_snapshots")]

    operations = [
        migrations.AddField(
            model_name="account",
            name="uid",
            field=models.CharField(default=new_uid, editable=False, max_length=16),
        ),
        migrations.AddField(
            model_name="cluster",
            name="uid",
            field=models.CharField(default=new_uid, editable=False, max_length=16),
        ),
        migrations.AddField(
            model_name="auditrow",
            name="account_uid",
            field=models.CharField(default="", max_length=16),
        ),
        migrations.AddField(
            model_name="auditrow",
            name="cluster_uid",
            field=models.CharField(default="", max_length=16),
        ),
        migrations.RunPython(fill_ids, migrations.RunPython.noop),
    ]
