from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("console", "0005_one_space_job"),
    ]

    operations = [
        migrations.AddField(
            model_name="cluster",
            name="started_with",
            field=models.TextField(default="", editable=False),
        ),
    ]
