"""Holds the short help text of each console page.

A page without its own text uses the text of its views' package."""

from __future__ import annotations

AREAS: dict[str, tuple[str, ...]] = {
    "keys": (
        "Keys are byte strings in one ordered list; folders are only a way to display them.",
        "Before a write you see what it changes. It is rejected if another client has changed the "
        "key in the meantime, and it keeps the key's lease unless you choose otherwise.",
    ),
    "history": (
        "Every write gets a revision number. You can view, compare and restore old versions until "
        "they are compacted.",
    ),
    "watch": (
        "Changes as they happen, newest first, in the ranges listed at the top. Open one to "
        "compare the old and the new value.",
        "After a lost connection, the watch continues where it stopped. If the cluster has "
        "compacted the changes in between, a row says so. If changes arrive too fast to display, "
        "they are counted and included in the export.",
    ),
    "locks": (
        "Clients that use a lock or an election of etcd's client libraries each create a key with "
        "their lease. The oldest key holds the lock; when its lease ends, the next one follows.",
    ),
    "leases": (
        "A lease is a countdown that a client keeps renewing. When it expires or is revoked, all "
        "keys attached to it are deleted.",
    ),
    "users": (
        "Users of the cluster, and the roles that define which keys they may read and write. They "
        "are not the accounts of this console.",
    ),
    "overview": (
        "The state of the cluster in one sentence, then the figures of each member. Every member "
        "is queried separately, so you can see which one lags or doesn't respond.",
    ),
    "charts": (
        "The state of the members over time. The console records it itself; no other monitoring "
        "is needed.",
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
    "backups": ("A snapshot is a copy of all keys in one file.",),
    "transfer": ("Imports, copies and rewinds show their changes first, then write in batches.",),
    "audit": (
        "Every write made with this console: time, account, cluster, the equivalent etcdctl "
        "command and the result.",
    ),
    "clusters": (
        "Connections to clusters. Passwords and keys are stored encrypted and never displayed. A "
        "read-only connection rejects every write.",
    ),
    "notifications": (
        "Sends a message if a problem of a cluster lasts for half a minute, and another one when "
        "it is over. Each message links to the page that helps.",
    ),
    "accounts": (
        "Accounts of this console and their permissions for each cluster. A viewer reads and "
        "watches, an editor also changes keys and leases, an operator also manages the cluster, "
        "and an admin also its users.",
    ),
    "palette": (
        "Enter a page, a key or the beginning of one, a revision, the ID of a lease, or the name "
        "of a cluster. Ctrl K opens this search on every page.",
    ),
}

PAGES: dict[str, tuple[str, ...]] = {
    "keys": (
        'Folders are on the left, the keys of the selected one on the right. Under "Latest '
        'revision" you can choose the separator of folders; without one, the list is flat.',
        "There you can also choose a revision to display, and whether the quorum or a single "
        "member answers. The address contains these settings, so you can share or bookmark it.",
    ),
    "key_search": (
        "etcd has no index for searching, so the console reads the keys in steps, all at the same "
        "revision, and shows how far it has got.",
    ),
    "delete_range": (
        "Deletes all keys of a range in one transaction, unless one of them has changed since "
        "this page was opened. You can restore them until the revision is compacted.",
    ),
    "rewind": (
        "Restores all keys of a range to an earlier revision. Newer values are replaced, and keys "
        "created since then are deleted. You see every change before it is written.",
    ),
    "import_keys": (
        "Reads a file that was written by Export, shows what it would change, and writes it in "
        "transactions of up to 128 keys, with a result for each.",
    ),
    "key_job": (
        "An import or a restore, or the comparison before it. It continues when you close this "
        "page. If you stop it, the current batch is finished first.",
        "Each batch is one transaction. It is skipped if one of its keys has changed since the "
        "comparison.",
    ),
    "at_time": (
        "etcd stores revisions, not times. The console has recorded when each revision was "
        "current, so it can find the revisions for a time.",
    ),
    "upload_value": (
        "Stores a file as a value, byte for byte. An existing key is replaced only if it hasn't "
        "changed since this page was opened.",
    ),
    "copy_keys": (
        "Compares the keys of another prefix, cluster, revision or backup with these, and copies "
        "what differs. To restore a prefix from a backup, choose the backup and the same prefix "
        "on both sides.",
    ),
    "delete_selected": (
        "Deletes the selected keys in one transaction, unless one of them has changed since this "
        "page was opened.",
    ),
    "build_txn": (
        "A transaction checks its conditions and then runs one of two lists of operations. All "
        "its changes get the same revision; if one fails, nothing is changed.",
    ),
    "favourite": (
        "The search field (Ctrl K) lists your favourites and the keys you opened last. Other "
        "accounts don't see them.",
    ),
    "clients": (
        "All gRPC connections to the members, those with the most traffic first. The figures "
        "count from the start of each connection. kvctl top shows them per second.",
    ),
    "busiest_keys": (
        "The keys and ranges with the most requests, counted by Keydeck's members while this page "
        "loads.",
    ),
    "end_client": (
        "Ends a connection or a single watch. Nothing in the cluster changes, and the client can "
        "connect again.",
    ),
    "key": (
        "One key with its value and origin. The first decoder that fits shows the value; you can "
        "choose another one, or download all bytes.",
        "create is the revision that created the key, mod the revision of its last change, and "
        "version the number of writes since it was created.",
    ),
    "new_key": ("Creates a key that doesn't exist yet. Enter other bytes than text as \\xNN.",),
    "edit_key": (
        "You see the difference before it is written. If another client changes the key in the "
        "meantime, nothing is written and both versions are shown.",
    ),
    "key_history": (
        "All versions of the key that haven't been compacted, with deletions. Select two to "
        "compare them, or restore one.",
    ),
    "restore_key": (
        "Writes an old value as a new version. The history stays as it is, so you can undo this "
        "in the same way.",
    ),
    "revision": (
        "All changes of one write. A transaction has one revision, however many keys it changes.",
    ),
    "lease": ("The keys that are deleted when this lease ends, and its remaining time.",),
    "compact": (
        "Compaction removes all versions before a revision, except the newest one of each key. "
        "They can't be read, watched or restored afterwards.",
    ),
    "defragment": (
        "Returns free space inside the database to the file system. A real etcd member doesn't "
        "respond while it runs; the other members do.",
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
        "A user has the permissions of all its roles together. Permission to write a key doesn't "
        "include permission to read it.",
    ),
    "etcd_role": (
        "A permission allows reading, writing or both in one range of keys. A prefix is a short "
        "way to write such a range.",
    ),
    "permissions": (
        "Checks whether a request would be allowed. The result names the permission that allows "
        "each part of the range, or the part that no permission covers.",
    ),
    "permissions_txn": (
        "A transaction is allowed if the user may read all compared keys and run every operation "
        "of both branches.",
    ),
    "permissions_who": (
        "All users who may read or write a range or a part of it, with the role that allows it.",
    ),
    "findings": (
        "Permissions and names that probably don't do what was intended, with a recommendation "
        "for each.",
    ),
    "own_access": (
        "The permissions of the etcd user of this connection. Users can always see their own; "
        "those of others require the role root.",
    ),
    "key_access": ("The users who may read or change this key, with the role that allows it.",),
    "enable_auth": (
        "Afterwards, every client has to sign in. The checks prevent you from locking out "
        "yourself and the console.",
    ),
    "disable_auth": (
        "Afterwards, every client that can reach the cluster may read and change everything. "
        "Users, roles and passwords are kept.",
    ),
    "etcd_sign_in": (
        "This connection has no etcd user of its own, so you use the cluster with your own etcd "
        "user and its permissions. Your account of this console doesn't change.",
    ),
    "disarm": (
        "An alarm blocks writes until it is cleared. Clearing it repairs nothing, so the checks "
        "show whether its cause is gone.",
    ),
    "sizes": (
        "The space used by current keys and old versions, by prefix. Each finding links to the "
        "page that helps.",
    ),
    "snapshots": (
        "A snapshot is a copy of all keys in one file. Saved snapshots are read again and "
        "verified. Snapshots missed while the console was stopped are taken when it starts.",
    ),
    "browse_snapshot": (
        "The keys at the time of the snapshot. Nothing on this page changes the cluster.",
    ),
    "snapshot_key": (
        "One key in the snapshot and in the cluster. Restoring it writes a new version, which you "
        "can undo like any other write.",
    ),
    "job": ("The job continues when you close this page.",),
    "password": ("Your password for this console, not for a cluster.",),
    "login": ("Sign in with your account of this console.",),
}


def help_of(route: str, module: str) -> tuple[str, ...]:
    """The paragraphs for a page, by the name of its route and the module of its view."""
    area = module.removeprefix("console.pages.").split(".")[0]
    return PAGES.get(route) or AREAS.get(area, ())
