"""Adds the result of the last check of each connection's backups."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("console", "0007_leader_transfers")]

    operations = [
        migrations.CreateModel(
            name="BackupCheck",
            fields=[
                (
                    "cluster",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="+",
                        serialize=False,
                        to="console.cluster",
                    ),
                ),
                ("checked_at", models.DateTimeField(null=True)),
                ("restorable_at", models.DateTimeField(null=True)),
                ("continuous_status", models.CharField(default="", max_length=10)),
                ("losses", models.JSONField(default=list)),
            ],
        ),
    ]
