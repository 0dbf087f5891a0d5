from __future__ import annotations

from django.conf import settings
from django.db import migrations, models


def primary_key() -> models.Field[int, int]:
    return models.BigAutoField(
        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
    )


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Account",
            fields=[
                ("id", primary_key()),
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
            name="Cluster",
            fields=[
                ("id", primary_key()),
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
                    models.TextField(help_text="One http:// or https:// address a line."),
                ),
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
                (
                    "reported_problem",
                    models.CharField(blank=True, default="", editable=False, max_length=200),
                ),
            ],
            options={
                "ordering": ["name"],
            },
        ),
        migrations.CreateModel(
            name="LoginFailure",
            fields=[
                ("id", primary_key()),
                ("username", models.CharField(db_index=True, max_length=150)),
                ("address", models.CharField(db_index=True, max_length=64)),
                ("at", models.DateTimeField(db_index=True)),
            ],
        ),
        migrations.CreateModel(
            name="NotificationTarget",
            fields=[
                ("id", primary_key()),
                ("name", models.CharField(max_length=80)),
                ("address_encrypted", models.TextField()),
                (
                    "level_min",
                    models.PositiveSmallIntegerField(
                        choices=[
                            (1, "Warnings and critical problems"),
                            (2, "Critical problems only"),
                        ]
                    ),
                ),
                ("base_url", models.CharField(max_length=200)),
                ("has_failed", models.BooleanField(null=True)),
            ],
            options={
                "ordering": ["name"],
            },
        ),
        migrations.CreateModel(
            name="AuditRow",
            fields=[
                ("id", primary_key()),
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
                        on_delete=models.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        null=True,
                        on_delete=models.SET_NULL,
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "ordering": ["-id"],
            },
        ),
        migrations.CreateModel(
            name="Job",
            fields=[
                ("id", primary_key()),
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
                            ("defragment", "Defragmentation of one member"),
                            ("rolling", "Rolling defragmentation"),
                            ("sizes", "Size scan"),
                            ("snapshot", "Snapshot"),
                            ("open", "Reading of a snapshot"),
                            ("compare", "Comparison"),
                            ("import", "Import"),
                            ("restore", "Restore"),
                            ("copy", "Copy"),
                            ("delete", "Delete"),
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
                ("threshold_percent", models.PositiveSmallIntegerField(default=0)),
                ("result", models.JSONField(default=dict)),
                ("abort_asked", models.BooleanField(default=False)),
                ("detail", models.TextField(blank=True, default="")),
                ("started_at", models.DateTimeField(auto_now_add=True)),
                ("heartbeat_at", models.DateTimeField()),
                (
                    "account",
                    models.ForeignKey(
                        null=True,
                        on_delete=models.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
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
                ("id", primary_key()),
                ("second", models.BigIntegerField()),
                ("before", models.CharField(blank=True, default="", max_length=200)),
                ("after", models.CharField(blank=True, default="", max_length=200)),
                ("term", models.BigIntegerField()),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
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
            name="PrefixSize",
            fields=[
                ("id", primary_key()),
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
                        on_delete=models.CASCADE,
                        related_name="sizes",
                        to="console.job",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Sample",
            fields=[
                ("id", primary_key()),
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
                ("applied_lag", models.BigIntegerField(default=0)),
                ("round_trip_ms", models.FloatField(default=0)),
                ("fsync_ms", models.FloatField(null=True)),
                ("commit_ms", models.FloatField(null=True)),
                ("apply_ms", models.FloatField(null=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="samples",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Snapshot",
            fields=[
                ("id", primary_key()),
                ("file", models.CharField(max_length=200)),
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
                        on_delete=models.CASCADE,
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
                ("id", primary_key()),
                ("is_on", models.BooleanField(default=False)),
                ("every_minutes", models.PositiveIntegerField(default=1440)),
                ("keep_count", models.PositiveIntegerField(default=7)),
                ("keep_days", models.PositiveIntegerField(default=0)),
                ("next_at", models.DateTimeField(db_index=True, null=True)),
                ("account_name", models.CharField(max_length=150)),
                (
                    "account",
                    models.ForeignKey(
                        null=True,
                        on_delete=models.SET_NULL,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        related_name="schedule",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="VisitedKey",
            fields=[
                ("id", primary_key()),
                ("key", models.TextField()),
                ("is_prefix", models.BooleanField(default=False)),
                ("is_favourite", models.BooleanField(default=False)),
                ("at", models.DateTimeField()),
                (
                    "account",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="visited_keys",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="visited_keys",
                        to="console.cluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="ClusterGrant",
            fields=[
                ("id", primary_key()),
                (
                    "role",
                    models.PositiveSmallIntegerField(
                        choices=[(1, "viewer"), (2, "editor"), (3, "operator"), (4, "admin")]
                    ),
                ),
                (
                    "account",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="grants",
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.CASCADE,
                        related_name="grants",
                        to="console.cluster",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("account", "cluster"), name="one_role_a_cluster"
                    )
                ],
            },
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
