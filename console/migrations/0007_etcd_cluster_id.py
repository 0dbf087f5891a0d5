from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("console", "0006_started_with"),
    ]

    operations = [
        migrations.AddField(
            model_name="cluster",
            name="etcd_cluster_id",
            field=models.CharField(default="", editable=False, max_length=16),
        ),
        migrations.AddField(
            model_name="sample",
            name="applied_index",
            field=models.BigIntegerField(default=0),
        ),
    ]
