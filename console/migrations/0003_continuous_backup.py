import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("console", "0002_console"),
    ]

    operations = [
        migrations.AlterField(
            model_name="snapshot",
            name="file",
            field=models.CharField(max_length=300),
        ),
        migrations.CreateModel(
            name="ContinuousBackup",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("is_on", models.BooleanField(default=False)),
                ("keep_days", models.PositiveIntegerField(default=7)),
                ("changed_at", models.DateTimeField(auto_now=True)),
                ("error", models.TextField(blank=True, default="")),
                (
                    "cluster",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
    ]
