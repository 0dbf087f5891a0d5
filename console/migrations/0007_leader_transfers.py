"""Adds the transfers of the leadership that the console has requested."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("console", "0006_audit_ids")]

    operations = [
        migrations.CreateModel(
            name="LeaderTransfer",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("second", models.BigIntegerField()),
                ("term", models.BigIntegerField()),
                ("member", models.CharField(max_length=16)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="leader_transfers",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
    ]
