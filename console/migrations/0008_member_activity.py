from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("console", "0007_etcd_cluster_id")]

    operations = [
        migrations.AddField("sample", "peer_ms", models.FloatField(null=True)),
        migrations.AddField("sample", "requests_per_second", models.FloatField(null=True)),
        migrations.AddField("sample", "errors_per_second", models.FloatField(null=True)),
        migrations.AddField("sample", "cpu_percent", models.FloatField(null=True)),
        migrations.AddField("sample", "memory_bytes", models.FloatField(null=True)),
        migrations.AddField("sample", "watchers", models.FloatField(null=True)),
    ]
