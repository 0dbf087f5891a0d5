from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("console", "0001_initial"),
    ]

    operations = [
        migrations.AddField(
            model_name="alert",
            name="first_members",
            field=models.JSONField(default=list),
        ),
        migrations.AddField(
            model_name="sample",
            name="read_ms",
            field=models.FloatField(null=True),
        ),
        migrations.AddField(
            model_name="sample",
            name="write_ms",
            field=models.FloatField(null=True),
        ),
    ]
