"""Holds the short help text of each console page, and the guide that says more.

`PAGES` has the texts of single pages, by the name of their URL route. A page that isn't listed
there gets the text of its area from `AREAS`. An area is a package in console/pages/."""

from __future__ import annotations

from django.urls import reverse

AREAS: dict[str, tuple[str, ...]] = {
    "keys": (
        "Keys are byte strings in one ordered list; folders are only a way to display them.",
        "Before you save edited text, you see what it changes. A write is rejected if another "
        "client has changed the key in the meantime, "
        "and it keeps the key's lease unless you choose otherwise.",
    ),
    "history": (
        "Every write gets a revision number. You can view, compare and restore old versions until "
        "they are compacted.",
        "A row is one revision. Restore previous undoes it after you confirm, and warns if a key "
        "has changed again. To find a rare change of a busy key, show only that key and "
        "hide the fields that change all the time.",
        "The list next to the log counts the recent changes by folder or key. Click a name to show "
        "only its changes, or hide it.",
        "Every revision field also takes a time, such as yesterday 18:20 or 10 min ago. Keydeck "
        "records the time of each revision. For etcd, the console notes the revision about every "
        "ten seconds while it runs, and says if it can't tell the exact one.",
    ),
    "watch": (
        "Changes as they happen, newest first, in the ranges listed at the top. Click a key to "
        "compare the old and the new value in a new tab.",
        "After a lost connection, the watch resumes where it stopped. If the cluster has "
        "compacted the changes in between, a row says so. If changes arrive too fast to display, "
        "a notice above the list links to them.",
        "Changing a filter keeps the pause and the changes since the start of the watch.",
    ),
    "leases": (
        "A lease is a countdown that a client keeps renewing. When it expires or is revoked, all "
        "keys attached to it are deleted.",
    ),
    "users": (
        "Users of the cluster, and the roles that define which keys they may read and write. They "
        "are separate from console accounts.",
    ),
    "overview": (
        "A summary of cluster health, with metrics for each member. Every member "
        "is queried separately, so you can see which one lags or doesn't respond.",
    ),
    "charts": (
        "Member metrics over time. The console records them; no other monitoring is needed.",
    ),
    "members": (
        "The members of the cluster. Each change shows the quorum before and after, and how many "
        "more failures the cluster tolerates.",
    ),
    "maintenance": (
        "Compaction removes old revisions, defragmentation frees their space, and a comparison of "
        "hashes finds members with different data.",
        "Each action first shows what it will do and what can't be undone.",
    ),
    "backups": (
        "A snapshot is a copy of all keys in one file.",
        "A continuous backup also stores every change, so you can restore keys as of any second.",
    ),
    "transfer": (
        "Restore, Copy, Import, Move and Delete first list every key that would change. Only the "
        "selected keys are written, and none that has changed since the preview.",
        "Keys with a lease, and keys in other folders that match the prefix, are left alone unless "
        "you select them. You can undo the change for a day, or until the history is compacted.",
    ),
    "audit": (
        "Every write made with this console: time, account, cluster, the equivalent etcdctl "
        "command and the result.",
    ),
    "clusters": (
        "Connections to clusters. Passwords and TLS keys are stored encrypted and never displayed. "
        "A read-only connection rejects every write.",
    ),
    "alerts": (
        "An alert fires when a cluster has a problem for about 30 seconds, a scheduled backup "
        "fails or is 30 minutes late, or the console's background work stalls.",
        "Recipients get a message when an alert fires and when it is resolved. Failed messages are "
        "retried for at least 24 hours. A silence holds messages back for a set time.",
    ),
    "accounts": (
        "Console accounts and their roles for each cluster. Viewers can read "
        "and watch. Editors can also change keys and leases, "
        "operators can also manage the cluster, "
        "and admins can also manage its users.",
    ),
    "guides": ("The guides of this version of Keydeck. The command kvctl guide prints them too.",),
    "palette": (
        "Enter a page, a guide, a key or prefix, a revision, a lease ID or a "
        "cluster name. Ctrl K opens this search on every page.",
    ),
}

PAGES: dict[str, tuple[str, ...]] = {
    "locks": (
        "Each client that joins a lock or election through an etcd client library creates "
        "a key with its lease. The oldest key holds the lock; when "
        "its lease expires or is revoked, the next one follows.",
    ),
    "keys": (
        "Folders are on the left, the keys of the selected one on the right. Under View you can "
        "choose the folder separator; without one, the list is flat.",
        "There you can also choose a revision to display, and whether the quorum or a single "
        "member answers. The address contains these settings, so you can share or bookmark it.",
        "A folder with several pages is in byte order, so dev-10 comes before dev-2. The arrow "
        "keys step through the tree or the list, and show each value.",
    ),
    "key_search": (
        "etcd has no index for searching, so the console reads the keys in steps, all at the same "
        "revision, until it has read all of them or you stop it. A prefix makes it faster.",
        "A star matches any characters, including the separator: /config/*/db.json. Enter a "
        "literal star as \\x2a, and any other byte as \\xNN.",
    ),
    "jobs": (
        "Long actions run as jobs, also after you leave their page. Open a job to see its result, "
        "or to resume or undo a change to many keys.",
    ),
    "favourite": (
        "The search field (Ctrl K) lists your favorites and recently opened keys. Other "
        "accounts don't see them.",
    ),
    "member": (
        "The console reads the member's /metrics every ten seconds. Each point of a chart is the "
        "highest value in its period. Requests and errors include the console's health checks.",
        "Request latency is measured in the member, without the network's delay. Before etcd "
        "3.7, every transaction counts as a write.",
        "Slow disk syncs or round trips delay every write. If the CPU is busy, look at the "
        "requests and watchers.",
    ),
    "clients": (
        "All gRPC connections to the members, those with the most traffic first. Totals are "
        "counted from the start of each connection. kvctl top shows them per second.",
    ),
    "busiest_keys": (
        "The keys and ranges with the most requests, counted by Keydeck's members while this page "
        "loads.",
    ),
    "end_client": (
        "Closes a connection or cancels a single watch. Nothing in the cluster changes, and the "
        "client can connect again.",
    ),
    "key": (
        "One key with its value and origin. The first decoder that fits shows the value; you can "
        "choose another one, or download all bytes.",
        "create is the revision that created the key, mod the revision of its last change, and "
        "version the number of writes since it was created.",
    ),
    "new_key": ("Creates a key that doesn't exist yet. Enter non-text bytes as \\xNN.",),
    "edit_key": (
        "You see the difference before it is written. If another client changes the key in the "
        "meantime, nothing is written and you see that change too.",
    ),
    "key_history": (
        "The versions of the key, newest first. Select two to compare them, or restore one.",
    ),
    "restore_key": (
        "Writes an old value as a new version. The history stays as it is, so you can undo this "
        "in the same way.",
    ),
    "revision": (
        "All changes of one write. A transaction has one revision, however many keys it changes.",
    ),
    "lease": (
        "The lease's remaining time, and the keys that are deleted when it expires or is revoked.",
    ),
    "free_space": (
        "Compaction removes old versions, which can't be read, watched or restored afterwards. "
        "Defragmentation returns free pages to the file system, and loses nothing.",
    ),
    "hashes": (
        "Members with the same data at the same revision have the same hash. A different hash "
        "means that a member has different data.",
    ),
    "compare_key": (
        "One key as each member returns it, confirmed by the quorum and from the member's own "
        "state. This shows which member lags.",
    ),
    "etcd_user": (
        "A user has the combined permissions of all their roles. Permission to write a key doesn't "
        "include permission to read it.",
    ),
    "etcd_role": (
        "A permission allows reading, writing or both in one range of keys. A prefix is a short "
        "way to write such a range.",
    ),
    "permissions": (
        "Checks whether a request would be allowed. The result names the permission that allows "
        "each part of the range, or the part that no permission covers.",
        "Leave the user empty to see all users who may read or write the range. Issues are "
        "permissions and names that probably don't do what was intended.",
    ),
    "own_access": (
        "The permissions of the etcd user of this connection. Users can always see their own; "
        "those of others require the role root.",
    ),
    "key_access": ("The users who may read or change this key, with the role that allows it.",),
    "enable_auth": (
        "Creates the root user, then requires every client to authenticate. To keep its access, "
        "the console first creates its own user. In a cluster created with keydeck init, it uses "
        "its certificate instead.",
    ),
    "team_access": (
        "Creates a role with access to one prefix, and gives it to the team's users. Use the same "
        "team name again to add users or another prefix.",
    ),
    "disable_auth": (
        "Afterwards, every client that can reach the cluster may read and change everything. "
        "Users, roles and passwords are kept.",
    ),
    "etcd_sign_in": (
        "You access this cluster with your own etcd user and its "
        "permissions. Your console account doesn't change.",
    ),
    "disarm": (
        "An alarm blocks writes until it is cleared. Clearing it repairs nothing, so the checks "
        "show whether its cause is gone.",
    ),
    "sizes": (
        "The space used by current keys and, on Keydeck, by old versions. Each finding links to "
        "the page that helps.",
    ),
    "snapshots": (
        "A snapshot is a copy of all keys in one file. Saved snapshots are read again and "
        "verified. Snapshots missed while the console was stopped are taken when it starts.",
    ),
    "snapshot_list": (
        "Every attempt to save a snapshot, newest first. A removed snapshot has expired under the "
        "schedule's settings, and its file is deleted.",
    ),
    "browse_snapshot": (
        "The keys at the time of the snapshot. Nothing on this page changes the cluster.",
    ),
    **dict.fromkeys(
        ("backup_history", "backup_revision"),
        (
            "The changes that the continuous backup has stored, including those that the cluster "
            "has compacted. Restore previous shows a preview of the values that it would write.",
        ),
    ),
    "snapshot_key": (
        "One key in the snapshot and in the cluster. Restoring it writes a new version, which you "
        "can undo like any other write.",
    ),
    "checklist": ("Suggested first steps with this cluster. All of them are optional.",),
    "sample_data": ("Example keys under one prefix, for trying out the console.",),
    "job": ("The job continues when you close this page.",),
    "password": ("Your password for this console, not for a cluster.",),
    "login": ("Sign in with your console account.",),
}

GUIDES = {
    "jobs": "console#change-many-keys",
    "history": "recovery#keys-were-deleted-or-overwritten",
    **dict.fromkeys(
        ("backup_history", "backup_revision"), "continuous-backup#see-who-changed-what"
    ),
    "leases": "guarantees#leases-and-locks",
    "watch": "guarantees#watches",
    "users": "users",
    "enable_auth": "users#enable-authentication",
    "team_access": "users#give-a-team-a-prefix",
    "overview": "alerts",
    "charts": "monitoring",
    "members": "clusters",
    "member": "monitoring#find-out-why-it-is-slow",
    "add_member": "clusters#change-members-in-the-console",
    "remove_member": "clusters#change-members-in-the-console",
    "replace_member": "clusters#replace-a-member",
    "recovery": "restore",
    "maintenance": "maintenance",
    "free_space": "recovery#the-database-is-full",
    "hashes": "recovery#the-members-have-different-data",
    "backups": "backup",
    "clusters": "console-setup#connect-to-clusters",
    "alerts": "monitoring#send-alerts",
    "accounts": "console-setup#accounts-and-roles",
    **dict.fromkeys(("clients", "busiest_keys"), "tools#find-the-cause-of-load"),
}
"""The guide for a route or an area, as `topic` or `topic#anchor` (see kvserver/guides.py)."""


def help_of(route: str, module: str) -> tuple[str, ...]:
    """The paragraphs for a page, by the name of its route and the module of its view."""
    return PAGES.get(route) or AREAS.get(_area(module), ())


def guide_of(route: str, module: str) -> str:
    """The address of the guide for a page, or "" if it has none."""
    link = GUIDES.get(route) or GUIDES.get(_area(module))
    return guide_url(link) if link else ""


def guide_url(link: str) -> str:
    topic, _, anchor = link.partition("#")
    return f"{reverse('guide', args=[topic])}#{anchor}".removesuffix("#")


def _area(module: str) -> str:
    return module.removeprefix("console.pages.").split(".")[0]
