from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("console", "0004_attached_sign_in")]

    operations = [migrations.RemoveField(model_name="job", name="threshold_percent")]
