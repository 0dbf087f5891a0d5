from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("console", "0003_continuous_backup"),
    ]

    operations = [
        migrations.AddField(
            model_name="clustergrant",
            name="sign_in_encrypted",
            field=models.TextField(blank=True, default=""),
        ),
        migrations.AddField(
            model_name="clustergrant",
            name="needs_own_user",
            field=models.BooleanField(default=False),
        ),
    ]
