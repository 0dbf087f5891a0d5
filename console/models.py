"""The console's database models, such as accounts, cluster connections, jobs and the audit log.

An account is a person's login to the console. It is separate from an etcd user, which belongs to a
cluster. A connection (the model `Cluster`) is the saved endpoints and credentials of one
cluster."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar

from django.conf import settings
from django.contrib.auth.base_user import AbstractBaseUser, BaseUserManager
from django.contrib.sessions.models import Session
from django.core.exceptions import ValidationError
from django.db import models, transaction
from django.utils.timezone import localtime, now

from console.database.encoding import storable
from console.domain.byte_text import is_plain
from console.domain.names import as_typed
from console.domain.roles import Role

NAME_LENGTH_MAX = 150
SILENCE_MAX = timedelta(days=31)
"""Longer than any silence that a user can choose. Only a wrong clock makes a silence end later."""


new_uid = partial(secrets.token_hex, 8)
"""Returns an ID for the audit log. Unlike a name or a primary key, it is never used again."""


class AccountManager(BaseUserManager["Account"]):
    def create(self, username: str, password: str | None, *, is_admin: bool = False) -> Account:  # type: ignore[override]
        account = self.model(username=username, is_admin=is_admin)
        account.set_password(password)
        account.save(using=self._db)
        return account

    def create_superuser(self, username: str, password: str | None = None) -> Account:
        """Create a console admin, for `manage.py createsuperuser`."""
        self.model().check_name(username)
        return self.create(username, password, is_admin=True)

    def named_like(self, name: str) -> models.QuerySet[Account]:
        """Return the accounts whose names differ from `name` at most in case or spacing. Python
        compares them, because SQLite knows the case only of ASCII letters."""
        wanted = as_typed(name).lower()
        names = self.values_list("username", flat=True)
        return self.filter(
            username__in=[each for each in names if as_typed(each).lower() == wanted]
        )


class Account(AbstractBaseUser):
    """A user of the console. `is_admin` gives the role admin on every cluster and on the
    console."""

    uid = models.CharField(max_length=16, default=new_uid, editable=False)
    username = models.CharField(max_length=NAME_LENGTH_MAX, unique=True)
    is_admin = models.BooleanField(default=False)
    is_active = models.BooleanField(default=True)
    must_change_password = models.BooleanField(default=False)
    identity = models.CharField(max_length=400, blank=True, default="", db_index=True)
    """The OpenID Connect issuer and subject of the account; empty if it uses a password."""
    created_at = models.DateTimeField(auto_now_add=True)

    objects: ClassVar[AccountManager] = AccountManager()
    USERNAME_FIELD = "username"

    class Meta:
        ordering: ClassVar = ["username"]

    @property
    def issuer(self) -> str:
        return self.identity.partition("|")[0]

    @property
    def subject(self) -> str:
        return self.identity.partition("|")[2]

    def check_name(self, name: str) -> None:
        """Raise `ValidationError` unless this account may get the name. It must be visible text,
        and differ from the other accounts' names by more than its case."""
        if not 0 < len(name) <= NAME_LENGTH_MAX:
            raise ValidationError(f"A name must have 1 to {NAME_LENGTH_MAX} characters.")
        if not is_plain(name.replace("\\", "/").encode()):  # DOMAIN\name is a usual name
            raise ValidationError(f"The name {name!r} has invisible characters.")
        other = Account.objects.named_like(name).exclude(pk=self.pk).first()
        if other:
            raise ValidationError(f"An account named {other.username!r} already exists.")

    def reset_password(self) -> str:
        """Save and return a temporary password."""
        password = self.set_temporary_password()
        self.save_password()
        return password

    def set_temporary_password(self) -> str:
        """Set and return a random password, which must be changed at the next sign-in. Hashing is
        slow, so call this outside a transaction."""
        password = secrets.token_urlsafe(15)
        self.set_password(password)
        self.must_change_password = True
        return password

    def save_password(self) -> None:
        """Save a password that an admin has replaced, and remove the account's stored etcd
        credentials. Otherwise the admin could sign in with the new password and use them."""
        self.save(update_fields=["password", "must_change_password"] if self.pk else None)
        self.grants.update(sign_in_encrypted="")
        LoginFailure.objects.filter(username=self.username).delete()  # lifts the sign-in delay

    def current(self) -> Account | None:
        """Read the account from the database again. Returns None if it has been deleted or
        disabled, or if its password has changed."""
        return Account.objects.filter(pk=self.pk, password=self.password, is_active=True).first()

    def check_password(self, raw_password: str | None) -> bool:
        """Whether the password is correct. Always False for an account that uses single sign-on."""
        return super().check_password(raw_password) and not self.identity

    def role_on(self, cluster: Cluster) -> Role | None:
        """The account's current role on the cluster, or None if it has none."""
        if not self.is_active:
            return None
        if self.is_admin:
            return Role.ADMIN
        grant = self.grants.filter(cluster=cluster).first()
        return Role(grant.role) if grant and grant.applies_to(cluster) else None

    def granted_roles(self) -> dict[Cluster, Role]:
        """The roles that are stored for the account, including suspended ones."""
        return {grant.cluster: Role(grant.role) for grant in self.grants.select_related("cluster")}

    def clusters(self) -> list[Cluster]:
        """The clusters on which the account has a role."""
        if self.is_admin:
            return list(Cluster.objects.all())
        grants = self.grants.select_related("cluster").order_by("cluster__name")
        return [grant.cluster for grant in grants if not grant.is_suspended]


class LinkRequest(models.Model):
    """A single sign-on that was refused because `account` already has the person's name. An admin
    decides whether it is the same person."""

    account = models.ForeignKey(Account, on_delete=models.CASCADE, related_name="link_requests")
    identity = models.CharField(max_length=400, unique=True)
    email = models.CharField(max_length=254, blank=True)
    at = models.DateTimeField(auto_now=True)

    @property
    def subject(self) -> str:
        return self.identity.partition("|")[2]


LOCAL = "local"
"""The slug of the cluster connection that `manage.py serve` creates automatically."""


@dataclass(frozen=True, slots=True)
class PersonalCredentials:
    """A person's own etcd user and password."""

    user: str
    password: str = field(repr=False)


class Cluster(models.Model):
    """A connection to a Keydeck or etcd cluster. Secrets are stored encrypted."""

    class Environment(models.TextChoices):
        DEVELOPMENT = "development", "Development"
        STAGING = "staging", "Staging"
        PRODUCTION = "production", "Production"

    uid = models.CharField(max_length=16, default=new_uid, editable=False)
    slug = models.SlugField(max_length=50, unique=True)
    name = models.CharField(max_length=80, unique=True)
    environment = models.CharField(
        max_length=16, choices=Environment.choices, default=Environment.DEVELOPMENT
    )
    colour = models.CharField(max_length=16, default="teal")
    endpoints = models.TextField(help_text="Enter one http:// or https:// address per line.")
    started_with = models.TextField(default="", editable=False)
    """The endpoints that `serve` was last started with, if it created this connection."""
    etcd_cluster_id = models.CharField(max_length=16, default="", editable=False)
    """The hexadecimal ID of the cluster that responded first. Endpoints that report another ID
    aren't used until an admin resets this field."""
    is_read_only = models.BooleanField(default=False)
    tls_ca = models.TextField(blank=True, default="")
    tls_certificate = models.TextField(blank=True, default="")
    tls_key_encrypted = models.TextField(blank=True, default="")
    tls_server_name = models.CharField(max_length=253, blank=True, default="")
    etcd_user = models.CharField(max_length=200, blank=True, default="")
    etcd_password_encrypted = models.TextField(blank=True, default="")
    asks_sign_in = models.BooleanField(default=False)
    """Whether each person must sign in with their own etcd user, instead of using `etcd_user`."""
    snapshot_directory = models.CharField(max_length=80, editable=False)
    """The name of the subdirectory for this connection's snapshots. The name is never reused, so a
    new connection can't see the backups of a removed one."""
    changed_at = models.DateTimeField(auto_now=True)

    class Meta:
        ordering: ClassVar = ["name"]

    credentials: PersonalCredentials | None = None
    """The signed-in person's etcd credentials, if the connection requires them. They aren't stored
    in the database; access.py and live.py set them for each request."""

    def __str__(self) -> str:
        return self.name

    def save(self, *args: Any, **kwargs: Any) -> None:
        if not self.snapshot_directory:
            self.snapshot_directory = f"{self.slug}.{secrets.token_hex(4)}"
        super().save(*args, **kwargs)

    def active_grants(self) -> models.QuerySet[ClusterGrant]:
        """The roles of the accounts that may sign in and aren't console admins."""
        grants = self.grants.filter(account__is_active=True, account__is_admin=False)
        return grants.select_related("account").order_by("account__username")

    @property
    def user_name(self) -> str:
        """The name of the etcd user with which the console calls the cluster, or "" if there is
        none."""
        if self.asks_sign_in:
            return self.credentials.user if self.credentials else ""
        return self.etcd_user

    @property
    def is_monitored(self) -> bool:
        """Whether the console can reach the cluster without a person's credentials."""
        return not self.asks_sign_in or bool(self.etcd_user or self.tls_certificate)

    @property
    def managed_as(self) -> str:
        """`NAMESPACE/NAME` of the EtcdCluster if the Kubernetes operator manages it, or ""."""
        return settings.MANAGED_CLUSTER if self.slug == LOCAL else ""

    @property
    def is_from_init(self) -> bool:
        """Whether `keydeck init` has created the cluster, so that `keydeck join` adds members."""
        return self.slug == LOCAL and bool(settings.CLUSTER_ID)

    @property
    def backup_url(self) -> str:
        """Where a service outside the console backs up the cluster, or ""."""
        return settings.BACKUP_URL if self.slug == LOCAL else ""

    @property
    def is_production(self) -> bool:
        return self.environment == self.Environment.PRODUCTION

    @property
    def endpoint_list(self) -> list[str]:
        return self.endpoints.split()


class ClusterGrant(models.Model):
    """One account's role on one cluster. A console admin needs no grant."""

    account = models.ForeignKey(Account, on_delete=models.CASCADE, related_name="grants")
    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="grants")
    role = models.PositiveSmallIntegerField(choices=[(int(role), role.label) for role in Role])
    sign_in_encrypted = models.TextField(blank=True, default="")
    """The etcd credentials that were generated with the account (`personal_credentials.sealed`)."""
    needs_own_user = models.BooleanField(default=False)
    """Whether the role is suspended while `Cluster.asks_sign_in` is off.

    With that setting off, all accounts share the connection's etcd user. The accounts of a team
    must not get that user's permissions, so their grants set this field."""

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["account", "cluster"], name="one_role_a_cluster")
        ]

    def applies_to(self, cluster: Cluster) -> bool:
        """Whether the role applies, given the settings in `cluster` (see `needs_own_user`)."""
        return cluster.asks_sign_in or not self.needs_own_user

    @property
    def is_suspended(self) -> bool:
        return not self.applies_to(self.cluster)


class EtcdSignIn(models.Model):
    """The etcd credentials that a person has entered in one session. They aren't part of the
    session's data, because Django saves that as a whole: a slow request would undo a sign-out."""

    session = models.ForeignKey(Session, on_delete=models.CASCADE, related_name="+")
    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="sign_ins")
    credentials_encrypted = models.TextField(blank=True)
    """The result of `personal_credentials.sealed`; empty after a sign-out."""

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["session", "cluster"], name="one_sign_in_a_cluster")
        ]


class GettingStarted(models.Model):
    """The state of a cluster's checklist and sample data."""

    cluster = models.OneToOneField(Cluster, on_delete=models.CASCADE, related_name="+")
    is_dismissed = models.BooleanField(default=False)
    sample_leases = models.JSONField(default=list)
    """The hexadecimal IDs of the sample data's leases; empty unless it is loaded."""

    @classmethod
    def of(cls, cluster: Cluster) -> GettingStarted:
        return cls.objects.filter(cluster=cluster).first() or cls(cluster=cluster)

    def shows_checklist(self, role: Role) -> bool:
        return role >= Role.ADMIN and not self.cluster.is_read_only and not self.is_dismissed


class VisitedKey(models.Model):
    """A key that an account opened recently, or a key or prefix that it marked as a favourite.
    `key` is stored as escaped text (domain/byte_text.py)."""

    account = models.ForeignKey(Account, on_delete=models.CASCADE, related_name="visited_keys")
    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="visited_keys")
    key = models.TextField()
    is_prefix = models.BooleanField(default=False)
    is_favourite = models.BooleanField(default=False)
    at = models.DateTimeField()

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["account", "cluster", "key", "is_prefix"], name="one_visit_a_key"
            )
        ]


class LoginFailure(models.Model):
    """A failed or pending sign-in attempt, counted for throttling (web/sign_in_attempts.py).
    `username` is an account's name, or a hash of any other name.
    `address` is a network address, or identifies a known browser or account."""

    username = models.CharField(max_length=150, db_index=True)
    address = models.CharField(max_length=64, db_index=True)
    at = models.DateTimeField(db_index=True)


class Job(models.Model):
    """A background operation on a cluster, such as a defragmentation (jobs/worker.py).

    A lane is a group of jobs that exclude each other: a cluster runs one job per lane at a time.
    Only jobs in the lane KEYS may overlap, because each write checks that its key is unchanged.

    `steps` records the progress for each member or stage. Member IDs are stored as hexadecimal
    text, because JSON may round 64-bit numbers."""

    class State(models.TextChoices):
        RUNNING = "running", "running"
        DONE = "done", "done"
        STOPPED = "stopped", "stopped"
        ABORTED = "aborted", "aborted"
        INTERRUPTED = "interrupted", "interrupted"

    class Kind(models.TextChoices):
        SIZES = "sizes", "Size scan"
        SNAPSHOT = "snapshot", "Snapshot"
        OPEN = "open", "Reading of a snapshot"
        COMPARE = "compare", "Comparison"
        IMPORT = "import", "Import"
        RESTORE = "restore", "Restore"
        COPY = "copy", "Copy"
        DELETE = "delete", "Delete"
        MOVE = "move", "Move"
        SPACE = "space", "Free up space"

    class Lane(models.TextChoices):
        MEMBERS = "members", "changes members"
        SCAN = "scan", "reads keys"
        SNAPSHOT = "snapshot", "saves a snapshot"
        OPEN = "open", "reads a snapshot"
        COMPARE = "compare", "compares keys"
        KEYS = "keys", "writes keys"

    lane = models.CharField(max_length=16, choices=Lane.choices, default=Lane.MEMBERS)
    kind = models.CharField(max_length=16, choices=Kind.choices)
    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="jobs")
    account = models.ForeignKey(Account, null=True, on_delete=models.SET_NULL)
    account_name = models.CharField(max_length=150)
    address = models.CharField(max_length=64, blank=True, default="")
    state = models.CharField(max_length=16, choices=State.choices, default=State.RUNNING)
    steps = models.JSONField(default=list)
    result = models.JSONField(default=dict)
    """The job's parameters and results. The content depends on the kind of job."""
    abort_asked = models.BooleanField(default=False)
    detail = models.TextField(blank=True, default="")
    started_at = models.DateTimeField(auto_now_add=True)
    heartbeat_at = models.DateTimeField()

    class Meta:
        ordering: ClassVar = ["-id"]
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["cluster", "lane"],
                condition=models.Q(state="running") & ~models.Q(lane="keys"),
                name="one_running_job_a_lane",
            )
        ]


class BackgroundLease(models.Model):
    """The console process that runs the background tasks (monitoring/background.py). One row."""

    process = models.CharField(max_length=150)
    renewed_at = models.DateTimeField()
    key_digest = models.CharField(max_length=16)
    """A digest of the process's secret key. Other processes compare it with theirs."""


class Heartbeat(models.Model):
    """When a background task last succeeded, and when it is due again."""

    task = models.CharField(max_length=50, primary_key=True)
    succeeded_at = models.DateTimeField(null=True)
    due_at = models.DateTimeField()


class PrefixSize(models.Model):
    """The measured database usage of one key prefix. Byte counts include record overhead."""

    job = models.ForeignKey(Job, on_delete=models.CASCADE, related_name="sizes")
    prefix = models.BinaryField()
    live_keys = models.BigIntegerField(default=0)
    live_bytes = models.BigIntegerField(default=0)
    leased_keys = models.BigIntegerField(default=0)
    untouched_keys = models.BigIntegerField(default=0)
    """The number of keys that were written only once and have no lease."""
    old_versions = models.BigIntegerField(default=0)
    tombstones = models.BigIntegerField(default=0)
    old_bytes = models.BigIntegerField(default=0)
    writes = models.BigIntegerField(default=0)
    """The number of changes since the last compaction."""


class SnapshotSchedule(models.Model):
    """The interval and the retention policy of a cluster's automatic snapshots."""

    cluster = models.OneToOneField(Cluster, on_delete=models.CASCADE, related_name="schedule")
    is_on = models.BooleanField(default=False)
    every_minutes = models.PositiveIntegerField(default=24 * 60)
    keep_count = models.PositiveIntegerField(default=7)
    keep_days = models.PositiveIntegerField(default=0)
    """The age in days at which snapshots may be deleted; 0 for no limit."""
    next_at = models.DateTimeField(null=True, db_index=True)
    changed_at = models.DateTimeField(auto_now=True)
    account = models.ForeignKey(Account, null=True, on_delete=models.SET_NULL)
    account_name = models.CharField(max_length=150)


class ContinuousBackup(models.Model):
    """The settings of a cluster's continuous backup."""

    cluster = models.OneToOneField(Cluster, on_delete=models.CASCADE, related_name="+")
    is_on = models.BooleanField(default=False)
    keep_days = models.PositiveIntegerField(default=7)
    changed_at = models.DateTimeField(auto_now=True)
    error = models.TextField(blank=True, default="")
    """The backup's current error, or "". The process that runs the backup updates this field."""

    @classmethod
    def of(cls, cluster: Cluster) -> ContinuousBackup:
        if cluster.backup_url:
            return cls(cluster=cluster, is_on=True)
        return cls.objects.filter(cluster=cluster).first() or cls(cluster=cluster)


class BackupCheck(models.Model):
    """The result of the last check of a cluster's backups, for pages that must not wait for the
    backups' storage."""

    cluster = models.OneToOneField(
        Cluster, on_delete=models.CASCADE, primary_key=True, related_name="+"
    )
    checked_at = models.DateTimeField(null=True)
    restorable_at = models.DateTimeField(null=True)
    """The newest time that a snapshot or the continuous backup could restore."""
    continuous_status = models.CharField(max_length=10, default="")
    losses = models.JSONField(default=list)
    """The names of the losses that restores have met (backups/checks.py)."""


class Snapshot(models.Model):
    """The database record of a saved snapshot file. The record remains after the file is
    deleted."""

    class State(models.TextChoices):
        WRITING = "writing", "being written"
        VERIFIED = "verified", "verified"
        DAMAGED = "damaged", "damaged"
        FAILED = "failed", "failed"
        REMOVED = "removed", "removed"

    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="snapshots")
    file = models.CharField(max_length=300)
    """The path of the snapshot file, relative to the snapshot directory; empty at first."""
    state = models.CharField(max_length=10, choices=State.choices, default=State.WRITING)
    is_scheduled = models.BooleanField(default=False)
    account_name = models.CharField(max_length=150)
    member = models.CharField(max_length=200, blank=True, default="")
    size_bytes = models.BigIntegerField(default=0)
    sha256 = models.CharField(max_length=64, blank=True, default="")
    revision = models.BigIntegerField(null=True)
    total_keys = models.BigIntegerField(null=True)
    detail = models.TextField(blank=True, default="")
    taken_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        ordering: ClassVar = ["-id"]

    @property
    def name(self) -> str:
        """The file name that links, the audit log and downloads use."""
        return f"{self.cluster.slug}-{self.taken_at:%Y%m%dT%H%M%SZ}-{self.pk}.db"

    @property
    def label(self) -> str:
        """The time, in the user's zone, and the revision, by which pages name the snapshot."""
        return f"{localtime(self.taken_at):%Y-%m-%d %H:%M:%S %Z} (revision {self.revision})"


class Sample(models.Model):
    """One periodic measurement of a member's status. `second` is its Unix time, a multiple of the
    sampling interval `grain_seconds`. `is_up` is False if the member didn't respond."""

    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="samples")
    second = models.BigIntegerField()
    grain_seconds = models.PositiveIntegerField()
    member = models.CharField(max_length=16)
    """The member's ID in hexadecimal, because JSON may round 64-bit numbers."""
    name = models.CharField(max_length=200)
    is_up = models.BooleanField()
    is_planned_absence = models.BooleanField(default=False)
    """Whether the member wasn't expected to respond: it is a learner that has never started, or a
    job of the console is defragmenting it."""
    is_leader = models.BooleanField(default=False)
    db_size_bytes = models.BigIntegerField(default=0)
    db_in_use_bytes = models.BigIntegerField(default=0)
    db_quota_bytes = models.BigIntegerField(default=0)
    revision = models.BigIntegerField(default=0)
    applied_index = models.BigIntegerField(default=0)
    applied_lag = models.BigIntegerField(default=0)
    round_trip_ms = models.FloatField(default=0)
    fsync_ms = models.FloatField(null=True)
    """The 99th percentile of the member's fsync latency since the previous sample."""
    commit_ms = models.FloatField(null=True)
    apply_ms = models.FloatField(null=True)
    peer_ms = models.FloatField(null=True)
    read_ms = models.FloatField(null=True)
    write_ms = models.FloatField(null=True)
    requests_per_second = models.FloatField(null=True)
    errors_per_second = models.FloatField(null=True)
    cpu_percent = models.FloatField(null=True)
    memory_bytes = models.FloatField(null=True)
    watchers = models.FloatField(null=True)

    class Meta:
        constraints: ClassVar = [
            # If several consoles share a database, only one of them stores the sample.
            models.UniqueConstraint(
                fields=["cluster", "grain_seconds", "second", "member"],
                name="one_sample_a_moment",
            )
        ]


class LeaderChange(models.Model):
    """A leader change that the console's health polling noticed. `before` is the previous leader,
    or empty if none was known."""

    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="leader_changes")
    second = models.BigIntegerField()
    before = models.CharField(max_length=200, blank=True, default="")
    after = models.CharField(max_length=200, blank=True, default="")
    term = models.BigIntegerField()
    is_planned = models.BooleanField(default=False)
    """Whether a restart or a requested transfer explains the change (monitoring/recorder.py)."""

    class Meta:
        ordering: ClassVar = ["-second"]
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["cluster", "term", "after"], name="one_change_a_term")
        ]


class LeaderTransfer(models.Model):
    """A transfer of the leadership that the console has requested, and the cluster hasn't refused.
    `term` is the Raft term at the request, and `member` the hexadecimal ID of the chosen leader."""

    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="leader_transfers")
    second = models.BigIntegerField()
    term = models.BigIntegerField()
    member = models.CharField(max_length=16)


class PollMemory(models.Model):
    """The facts from earlier polls of a cluster that its diagnosis needs, so that a restarted
    console finds the same problems. `monitoring/memory.py` describes and converts the fields."""

    cluster = models.OneToOneField(Cluster, on_delete=models.CASCADE, related_name="+")
    endpoints = models.JSONField(default=list)
    etcd_cluster_id = models.CharField(max_length=16, default="")
    members = models.JSONField(default=list)
    certificate_ends = models.JSONField(default=dict)
    revision = models.BigIntegerField(default=0)
    revision_drop = models.JSONField(null=True)
    revision_mismatch = models.JSONField(null=True)
    are_writes_waiting = models.BooleanField(default=False)
    finished_job_id = models.BigIntegerField(default=0)


class NotificationTarget(models.Model):
    """A recipient of alerts."""

    class LevelMin(models.IntegerChoices):
        WARNINGS = 1, "All alerts"
        CRITICAL = 2, "Critical alerts only"

    name = models.CharField(max_length=80)
    service = models.CharField(max_length=80, blank=True, default="")
    address_encrypted = models.TextField()
    """A webhook URL or a URL of the library apprise. Either may contain passwords."""
    level_min = models.PositiveSmallIntegerField(choices=LevelMin.choices)
    base_url = models.CharField(max_length=200)
    """The scheme and host of the console, for links in messages."""

    class Meta:
        ordering: ClassVar = ["name"]


class Authorship(models.Model):
    """A revision that an account created through the console (monitoring/authors.py)."""

    cluster = models.ForeignKey(Cluster, on_delete=models.CASCADE, related_name="authorships")
    store_id = models.CharField(max_length=16)
    """The hexadecimal ID of the cluster that executed the write. It is stored because the
    connection may later point to another cluster."""
    revision = models.BigIntegerField()
    at = models.DateTimeField(auto_now_add=True)
    account_name = models.CharField(max_length=150)
    puts = models.JSONField(default=list)
    """For each put, an HMAC of its key and value."""
    deletes = models.JSONField(default=list)
    """The start and end of each range in which keys were deleted, in hexadecimal."""

    class Meta:
        indexes: ClassVar = [models.Index(fields=["cluster", "revision"], name="author_lookup")]


class AlertQuerySet(models.QuerySet["Alert"]):
    def firing(self) -> AlertQuerySet:
        return self.filter(fired_at__isnull=False, resolved_at=None)

    def visible_to(self, account: Account) -> AlertQuerySet:
        """The alerts of the account's clusters, and those about the console."""
        if account.is_admin:
            return self
        return self.filter(models.Q(cluster__in=account.clusters()) | models.Q(scope=""))


class Alert(models.Model):
    """One occurrence of a problem: pending, then firing, then resolved (monitoring/alerts.py)."""

    class Severity(models.IntegerChoices):
        WARNING = 1, "Warning"
        CRITICAL = 2, "Critical"

    key = models.CharField(max_length=120, unique=True)
    """Identifies this occurrence to recipients."""
    cluster = models.ForeignKey(
        Cluster, null=True, on_delete=models.SET_NULL, related_name="alerts"
    )
    cluster_name = models.CharField(max_length=80, blank=True)
    scope = models.CharField(max_length=20, blank=True)
    """The ID of the alert's connection. Unlike `cluster`, it is kept when the connection is
    removed. It is empty for alerts about the console."""
    kind = models.CharField(max_length=40)
    severity = models.PositiveSmallIntegerField(choices=Severity.choices)
    title = models.CharField(max_length=200)
    text = models.TextField()
    path = models.TextField()
    first_members = models.JSONField(default=list)
    """The names of the members that had the problem at `started_at`, if it is about members."""
    resolution = models.TextField(blank=True, default="")
    """Why the alert was closed, such as a removed connection. Empty if its problem has ended."""
    checks = models.PositiveSmallIntegerField(default=0)
    """The number of checks that found the problem, up to the number at which the alert fires."""
    clear_checks = models.PositiveSmallIntegerField(default=0)
    """The number of consecutive checks that didn't find the problem."""
    started_at = models.DateTimeField(default=now)
    fired_at = models.DateTimeField(null=True)
    resolved_at = models.DateTimeField(null=True, db_index=True)

    objects = AlertQuerySet.as_manager()

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(
                fields=["scope", "kind"],
                condition=models.Q(resolved_at=None),
                name="one_open_alert_a_kind",
            )
        ]


class Silence(models.Model):
    """Holds back the messages of a cluster's alerts, or of one `kind` of them. Without a cluster it
    applies to the console's own alerts."""

    cluster = models.ForeignKey(Cluster, null=True, on_delete=models.CASCADE)
    kind = models.CharField(max_length=40, blank=True)
    title = models.CharField(max_length=200, default="All alerts")
    reason = models.CharField(max_length=200, blank=True)
    account_name = models.CharField(max_length=150)
    ends_at = models.DateTimeField()

    class Meta:
        ordering: ClassVar = ["ends_at"]

    def __str__(self) -> str:
        return f"{self.cluster or 'Console'}: {self.title}"

    @classmethod
    def active(cls) -> list[Silence]:
        return list(cls.objects.filter(ends_at__gt=now(), ends_at__lt=now() + SILENCE_MAX))

    def covers(self, alert: Alert) -> bool:
        # Alerts about different members share a kind, and differ in their titles.
        if self.kind.startswith("member-") and self.title != alert.title:
            return False
        return self.cluster_id == alert.cluster_id and self.kind in ("", alert.kind)


class Delivery(models.Model):
    """A message to one recipient, and the result of sending it (monitoring/deliveries.py)."""

    class Event(models.TextChoices):
        FIRING = "firing"
        RESOLVED = "resolved"
        TEST = "test"

    class State(models.TextChoices):
        PENDING = "pending"
        SILENCED = "silenced"
        DELIVERED = "delivered"
        FAILED = "failed"
        CANCELLED = "cancelled"

    alert = models.ForeignKey(Alert, null=True, on_delete=models.CASCADE, related_name="deliveries")
    recipient = models.ForeignKey(
        NotificationTarget, null=True, on_delete=models.SET_NULL, related_name="deliveries"
    )
    recipient_name = models.CharField(max_length=80)
    event = models.CharField(max_length=10, choices=Event.choices)
    severity = models.PositiveSmallIntegerField()
    title = models.CharField(max_length=200)
    payload = models.JSONField()
    state = models.CharField(max_length=10, choices=State.choices, db_index=True)
    attempts = models.PositiveIntegerField(default=0)
    error = models.TextField(blank=True, default="")
    """The reason for the latest failed attempt."""
    created_at = models.DateTimeField(default=now)
    attempted_at = models.DateTimeField(null=True)
    next_at = models.DateTimeField(default=now)

    class Meta:
        ordering: ClassVar = ["-id"]
        constraints: ClassVar = [
            # An alert is sent again when its severity or title changes.
            models.UniqueConstraint(
                fields=["alert", "recipient", "event", "severity", "title"],
                name="one_message_a_change",
            )
        ]


class AuditRow(models.Model):
    """One action in the audit log. The names and `uid`s of its account and connection are copied
    into the row, so that it can be read and found after they are renamed or deleted."""

    class Outcome(models.TextChoices):
        SENT = "sent", "sent, outcome unknown"
        DONE = "done", "done"
        CONFLICT = "conflict", "conflict, nothing written"
        REFUSED = "refused", "refused"
        FAILED = "failed", "failed"

    at = models.DateTimeField(auto_now_add=True, db_index=True)
    account = models.ForeignKey(Account, null=True, on_delete=models.SET_NULL)
    account_uid = models.CharField(max_length=16, default="")
    """Empty if the author isn't an account, such as the schedule."""
    account_name = models.CharField(max_length=150)
    address = models.CharField(max_length=64, blank=True, default="")
    cluster = models.ForeignKey(Cluster, null=True, on_delete=models.SET_NULL)
    cluster_uid = models.CharField(max_length=16, default="")
    cluster_name = models.CharField(max_length=80, blank=True, default="")
    action = models.CharField(max_length=40)
    target = models.TextField(blank=True, default="")
    command = models.TextField(blank=True, default="")
    revision_before = models.BigIntegerField(null=True)
    revision_after = models.BigIntegerField(null=True)
    outcome = models.CharField(max_length=10, choices=Outcome.choices, default=Outcome.SENT)
    detail = models.TextField(blank=True, default="")

    class Meta:
        ordering: ClassVar = ["-id"]

    def save(self, **options: Any) -> None:
        """Save the row, even if its account or connection was deleted during the action."""
        if self.account:
            is_author = self.account_name == self.account.username
            self.account_uid = self.account.uid if is_author else ""
        if self.cluster:
            self.cluster_uid = self.cluster.uid
        self.target = storable(self.target)
        self.command = storable(self.command)
        self.detail = storable(self.detail)
        with transaction.atomic():
            if not Account.objects.filter(pk=self.account_id or 0).exists():
                self.account = None
            if not Cluster.objects.filter(pk=self.cluster_id or 0).exists():
                self.cluster = None
            super().save(**options)
