"""Adds the state of a snapshot whose file has failed a later verification."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("console", "0004_poll_memory_and_planned_work")]

    operations = [
        migrations.AlterField(
            model_name="snapshot",
            name="state",
            field=models.CharField(
                choices=[
                    ("writing", "being written"),
                    ("verified", "verified"),
                    ("damaged", "damaged"),
                    ("failed", "failed"),
                    ("removed", "removed"),
                ],
                default="writing",
                max_length=10,
            ),
        ),
    ]
