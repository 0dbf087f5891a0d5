import django.db.models.deletion
import django.utils.timezone
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = [
        ("sessions", "0001_initial"),
    ]

    operations = [
        migrations.CreateModel(
            name="Account",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("password", models.CharField(max_length=128, verbose_name="password")),
                (
                    "last_login",
                    models.DateTimeField(blank=True, null=True, verbose_name="last login"),
                ),
                ("username", models.CharField(max_length=150, unique=True)),
                ("is_admin", models.BooleanField(default=False)),
                ("is_active", models.BooleanField(default=True)),
                ("must_change_password", models.BooleanField(default=False)),
                (
                    "identity",
                    models.CharField(blank=True, db_index=True, default="", max_length=400),
                ),
                ("created_at", models.DateTimeField(auto_now_add=True)),
            ],
            options={
                "ordering": ["username"],
            },
        ),
        migrations.CreateModel(
            name="BackgroundLease",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("process", models.CharField(max_length=150)),
                ("renewed_at", models.DateTimeField()),
                ("key_digest", models.CharField(max_length=16)),
            ],
        ),
        migrations.CreateModel(
            name="Cluster",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("slug", models.SlugField(unique=True)),
                ("name", models.CharField(max_length=80, unique=True)),
                (
                    "environment",
                    models.CharField(
                        choices=[
                            ("development", "Development"),
                            ("staging", "Staging"),
                            ("production", "Production"),
                        ],
                        default="development",
                        max_length=16,
                    ),
                ),
                ("colour", models.CharField(default="teal", max_length=16)),
                (
                    "endpoints",
                    models.TextField(help_text="Enter one http:// or https:// address per line."),
                ),
                ("started_with", models.TextField(default="", editable=False)),
                ("etcd_cluster_id", models.CharField(default="", editable=False, max_length=16)),
                ("is_read_only", models.BooleanField(default=False)),
                ("tls_ca", models.TextField(blank=True, default="")),
                ("tls_certificate", models.TextField(blank=True, default="")),
                ("tls_key_encrypted", models.TextField(blank=True, default="")),
                ("tls_server_name", models.CharField(blank=True, default="", max_length=253)),
                ("etcd_user", models.CharField(blank=True, default="", max_length=200)),
                ("etcd_password_encrypted", models.TextField(blank=True, default="")),
                ("asks_sign_in", models.BooleanField(default=False)),
                ("snapshot_directory", models.CharField(editable=False, max_length=80)),
                ("changed_at", models.DateTimeField(auto_now=True)),
            ],
            options={
                "ordering": ["name"],
            },
        ),
        migrations.CreateModel(
            name="Heartbeat",
            fields=[
                ("task", models.CharField(max_length=50, primary_key=True, serialize=False)),
                ("succeeded_at", models.DateTimeField(null=True)),
                ("due_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="LoginFailure",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("username", models.CharField(db_index=True, max_length=150)),
                ("address", models.CharField(db_index=True, max_length=64)),
                ("at", models.DateTimeField(db_index=True)),
            ],
        ),
        migrations.CreateModel(
            name="NotificationTarget",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=80)),
                ("service", models.CharField(blank=True, default="", max_length=80)),
                ("address_encrypted", models.TextField()),
                (
                    "level_min",
                    models.PositiveSmallIntegerField(
                        choices=[(1, "All alerts"), (2, "Critical alerts only")]
                    ),
                ),
                ("base_url", models.CharField(max_length=200)),
            ],
            options={
                "ordering": ["name"],
            },
        ),
        migrations.CreateModel(
            name="AuditRow",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField(auto_now_add=True, db_index=True)),
                ("account_name", models.CharField(max_length=150)),
                ("address", models.CharField(blank=True, default="", max_length=64)),
                ("cluster_name", models.CharField(blank=True, default="", max_length=80)),
                ("action", models.CharField(max_length=40)),
                ("target", models.TextField(blank=True, default="")),
                ("command", models.TextField(blank=True, default="")),
                ("revision_before", models.BigIntegerField(null=True)),
                ("revision_after", models.BigIntegerField(null=True)),
                (
                    "outcome",
                    models.CharField(
                        choices=[
                            ("sent", "sent, outcome unknown"),
                            ("done", "done"),
                            ("conflict", "conflict, nothing written"),
                            ("refused", "refused"),
                            ("failed", "failed"),
                        ],
                        default="sent",
                        max_length=10,
                    ),
                ),
                ("detail", models.TextField(blank=True, default="")),
                (
                    "account",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
            },
        ),
        migrations.CreateModel(
            name="Alert",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("key", models.CharField(max_length=120, unique=True)),
                ("cluster_name", models.CharField(blank=True, max_length=80)),
                ("scope", models.CharField(blank=True, max_length=20)),
                ("kind", models.CharField(max_length=40)),
                (
                    "severity",
                    models.PositiveSmallIntegerField(choices=[(1, "Warning"), (2, "Critical")]),
                ),
                ("title", models.CharField(max_length=200)),
                ("text", models.TextField()),
                ("path", models.TextField()),
                ("resolution", models.TextField(blank=True, default="")),
                ("checks", models.PositiveSmallIntegerField(default=0)),
                ("clear_checks", models.PositiveSmallIntegerField(default=0)),
                ("started_at", models.DateTimeField(default=django.utils.timezone.now)),
                ("fired_at", models.DateTimeField(null=True)),
                ("resolved_at", models.DateTimeField(db_index=True, null=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        related_name="alerts",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="ClusterGrant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "role",
                    models.PositiveSmallIntegerField(
                        choices=[(1, "viewer"), (2, "editor"), (3, "operator"), (4, "admin")]
                    ),
                ),
                ("sign_in_encrypted", models.TextField(blank=True, default="")),
                ("needs_own_user", models.BooleanField(default=False)),
                (
                    "account",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="grants",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="grants",
                        to="console.cluster",
                    ),
                ),
            ],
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
        migrations.CreateModel(
            name="EtcdSignIn",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("credentials_encrypted", models.TextField(blank=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="sign_ins",
                        to="console.cluster",
                    ),
                ),
                (
                    "session",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to="sessions.session",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="GettingStarted",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("is_dismissed", models.BooleanField(default=False)),
                ("sample_leases", models.JSONField(default=list)),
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
        migrations.CreateModel(
            name="Job",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "lane",
                    models.CharField(
                        choices=[
                            ("members", "changes members"),
                            ("scan", "reads keys"),
                            ("snapshot", "saves a snapshot"),
                            ("open", "reads a snapshot"),
                            ("compare", "compares keys"),
                            ("keys", "writes keys"),
                        ],
                        default="members",
                        max_length=16,
                    ),
                ),
                (
                    "kind",
                    models.CharField(
                        choices=[
                            ("sizes", "Size scan"),
                            ("snapshot", "Snapshot"),
                            ("open", "Reading of a snapshot"),
                            ("compare", "Comparison"),
                            ("import", "Import"),
                            ("restore", "Restore"),
                            ("copy", "Copy"),
                            ("delete", "Delete"),
                            ("move", "Move"),
                            ("space", "Free up space"),
                        ],
                        max_length=16,
                    ),
                ),
                ("account_name", models.CharField(max_length=150)),
                ("address", models.CharField(blank=True, default="", max_length=64)),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("running", "running"),
                            ("done", "done"),
                            ("stopped", "stopped"),
                            ("aborted", "aborted"),
                            ("interrupted", "interrupted"),
                        ],
                        default="running",
                        max_length=16,
                    ),
                ),
                ("steps", models.JSONField(default=list)),
                ("result", models.JSONField(default=dict)),
                ("abort_asked", models.BooleanField(default=False)),
                ("detail", models.TextField(blank=True, default="")),
                ("started_at", models.DateTimeField(auto_now_add=True)),
                ("heartbeat_at", models.DateTimeField()),
                (
                    "account",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="jobs",
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
            },
        ),
        migrations.CreateModel(
            name="LeaderChange",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("second", models.BigIntegerField()),
                ("before", models.CharField(blank=True, default="", max_length=200)),
                ("after", models.CharField(blank=True, default="", max_length=200)),
                ("term", models.BigIntegerField()),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="leader_changes",
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "ordering": ["-second"],
            },
        ),
        migrations.CreateModel(
            name="LinkRequest",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("identity", models.CharField(max_length=400, unique=True)),
                ("email", models.CharField(blank=True, max_length=254)),
                ("at", models.DateTimeField(auto_now=True)),
                (
                    "account",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="link_requests",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Delivery",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("recipient_name", models.CharField(max_length=80)),
                (
                    "event",
                    models.CharField(
                        choices=[("firing", "Firing"), ("resolved", "Resolved"), ("test", "Test")],
                        max_length=10,
                    ),
                ),
                ("severity", models.PositiveSmallIntegerField()),
                ("title", models.CharField(max_length=200)),
                ("payload", models.JSONField()),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("pending", "Pending"),
                            ("silenced", "Silenced"),
                            ("delivered", "Delivered"),
                            ("failed", "Failed"),
                            ("cancelled", "Cancelled"),
                        ],
                        db_index=True,
                        max_length=10,
                    ),
                ),
                ("attempts", models.PositiveIntegerField(default=0)),
                ("error", models.TextField(blank=True, default="")),
                ("created_at", models.DateTimeField(default=django.utils.timezone.now)),
                ("attempted_at", models.DateTimeField(null=True)),
                ("next_at", models.DateTimeField(default=django.utils.timezone.now)),
                (
                    "alert",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="deliveries",
                        to="console.alert",
                    ),
                ),
                (
                    "recipient",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        related_name="deliveries",
                        to="console.notificationtarget",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
            },
        ),
        migrations.CreateModel(
            name="PrefixSize",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("prefix", models.BinaryField()),
                ("live_keys", models.BigIntegerField(default=0)),
                ("live_bytes", models.BigIntegerField(default=0)),
                ("leased_keys", models.BigIntegerField(default=0)),
                ("untouched_keys", models.BigIntegerField(default=0)),
                ("old_versions", models.BigIntegerField(default=0)),
                ("tombstones", models.BigIntegerField(default=0)),
                ("old_bytes", models.BigIntegerField(default=0)),
                ("writes", models.BigIntegerField(default=0)),
                (
                    "job",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="sizes",
                        to="console.job",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Sample",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("second", models.BigIntegerField()),
                ("grain_seconds", models.PositiveIntegerField()),
                ("member", models.CharField(max_length=16)),
                ("name", models.CharField(max_length=200)),
                ("is_up", models.BooleanField()),
                ("is_leader", models.BooleanField(default=False)),
                ("db_size_bytes", models.BigIntegerField(default=0)),
                ("db_in_use_bytes", models.BigIntegerField(default=0)),
                ("db_quota_bytes", models.BigIntegerField(default=0)),
                ("revision", models.BigIntegerField(default=0)),
                ("applied_index", models.BigIntegerField(default=0)),
                ("applied_lag", models.BigIntegerField(default=0)),
                ("round_trip_ms", models.FloatField(default=0)),
                ("fsync_ms", models.FloatField(null=True)),
                ("commit_ms", models.FloatField(null=True)),
                ("apply_ms", models.FloatField(null=True)),
                ("peer_ms", models.FloatField(null=True)),
                ("requests_per_second", models.FloatField(null=True)),
                ("errors_per_second", models.FloatField(null=True)),
                ("cpu_percent", models.FloatField(null=True)),
                ("memory_bytes", models.FloatField(null=True)),
                ("watchers", models.FloatField(null=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="samples",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Silence",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(blank=True, max_length=40)),
                ("title", models.CharField(default="All alerts", max_length=200)),
                ("reason", models.CharField(blank=True, max_length=200)),
                ("account_name", models.CharField(max_length=150)),
                ("ends_at", models.DateTimeField()),
                (
                    "cluster",
                    models.ForeignKey(
                        null=True, on_delete=django.db.models.deletion.CASCADE, to="console.cluster"
                    ),
                ),
            ],
            options={
                "ordering": ["ends_at"],
            },
        ),
        migrations.CreateModel(
            name="Snapshot",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("file", models.CharField(max_length=300)),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("writing", "being written"),
                            ("verified", "verified"),
                            ("failed", "failed"),
                            ("removed", "removed"),
                        ],
                        default="writing",
                        max_length=10,
                    ),
                ),
                ("is_scheduled", models.BooleanField(default=False)),
                ("account_name", models.CharField(max_length=150)),
                ("member", models.CharField(blank=True, default="", max_length=200)),
                ("size_bytes", models.BigIntegerField(default=0)),
                ("sha256", models.CharField(blank=True, default="", max_length=64)),
                ("revision", models.BigIntegerField(null=True)),
                ("total_keys", models.BigIntegerField(null=True)),
                ("detail", models.TextField(blank=True, default="")),
                ("taken_at", models.DateTimeField(auto_now_add=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="snapshots",
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
            },
        ),
        migrations.CreateModel(
            name="SnapshotSchedule",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("is_on", models.BooleanField(default=False)),
                ("every_minutes", models.PositiveIntegerField(default=1440)),
                ("keep_count", models.PositiveIntegerField(default=7)),
                ("keep_days", models.PositiveIntegerField(default=0)),
                ("next_at", models.DateTimeField(db_index=True, null=True)),
                ("changed_at", models.DateTimeField(auto_now=True)),
                ("account_name", models.CharField(max_length=150)),
                (
                    "account",
                    models.ForeignKey(
                        null=True,
                        on_delete=django.db.models.deletion.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="schedule",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="VisitedKey",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("key", models.TextField()),
                ("is_prefix", models.BooleanField(default=False)),
                ("is_favourite", models.BooleanField(default=False)),
                ("at", models.DateTimeField()),
                (
                    "account",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="visited_keys",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="visited_keys",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Authorship",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("store_id", models.CharField(max_length=16)),
                ("revision", models.BigIntegerField()),
                ("at", models.DateTimeField(auto_now_add=True)),
                ("account_name", models.CharField(max_length=150)),
                ("puts", models.JSONField(default=list)),
                ("deletes", models.JSONField(default=list)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="authorships",
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "indexes": [models.Index(fields=["cluster", "revision"], name="author_lookup")],
            },
        ),
        migrations.AddConstraint(
            model_name="alert",
            constraint=models.UniqueConstraint(
                condition=models.Q(("resolved_at", None)),
                fields=("scope", "kind"),
                name="one_open_alert_a_kind",
            ),
        ),
        migrations.AddConstraint(
            model_name="clustergrant",
            constraint=models.UniqueConstraint(
                fields=("account", "cluster"), name="one_role_a_cluster"
            ),
        ),
        migrations.AddConstraint(
            model_name="etcdsignin",
            constraint=models.UniqueConstraint(
                fields=("session", "cluster"), name="one_sign_in_a_cluster"
            ),
        ),
        migrations.AddConstraint(
            model_name="job",
            constraint=models.UniqueConstraint(
                condition=models.Q(("state", "running"), models.Q(("lane", "keys"), _negated=True)),
                fields=("cluster", "lane"),
                name="one_running_job_a_lane",
            ),
        ),
        migrations.AddConstraint(
            model_name="leaderchange",
            constraint=models.UniqueConstraint(
                fields=("cluster", "term", "after"), name="one_change_a_term"
            ),
        ),
        migrations.AddConstraint(
            model_name="delivery",
            constraint=models.UniqueConstraint(
                fields=("alert", "recipient", "event", "severity", "title"),
                name="one_message_a_change",
            ),
        ),
        migrations.AddConstraint(
            model_name="sample",
            constraint=models.UniqueConstraint(
                fields=("cluster", "grain_seconds", "second", "member"), name="one_sample_a_moment"
            ),
        ),
        migrations.AddConstraint(
            model_name="visitedkey",
            constraint=models.UniqueConstraint(
                fields=("account", "cluster", "key", "is_prefix"), name="one_visit_a_key"
            ),
        ),
    ]
