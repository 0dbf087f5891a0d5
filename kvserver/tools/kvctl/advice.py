"""The hints and links to guides that `kvctl` prints after an error."""

from __future__ import annotations

import re
from typing import NamedTuple

from kvserver import guides

DIAGNOSIS_GUIDE = "recovery#find-out-what-is-wrong"


class Advice(NamedTuple):
    pattern: str
    """A regular expression for the error messages that get this advice."""
    next_step: str
    guide: str = ""
    """The guide to link to, as `page` or `page#section`."""
    commands: tuple[str, ...] = ()
    """The top-level commands that get this advice; empty for all."""


DENIED = "(etcdserver|auth): permission denied"  # etcd 3.4 sends both
AUTHORS_DENIED = "etcdserver: permission denied: the authors and times of changes can't be read"
AUTHORS_HINT = (
    "Members before Keydeck 0.3.0 report them only to the role root. "
    "To see a key's versions without them: kvctl history KEY"
)
ROOT_COMMANDS = (
    "alarm", "auth", "backup", "clients", "compaction", "defrag", "downgrade", "endpoint", "member",
    "move-leader", "role", "snapshot", "top", "user",
)  # fmt: skip
"""The commands that are denied only for lack of the role root."""


ADVICE = (
    Advice(
        "the write may have been applied",
        "Check the result before you repeat the command. To check the cluster: kvctl doctor",
        DIAGNOSIS_GUIDE,
    ),
    Advice(
        "(client|server's|shows a) certificate|(use|requires) TLS|TLS handshake",
        "Check --cacert, --cert and --key, and whether the address needs http:// or https://",
        "errors#certificates",
    ),
    Advice(
        "signing in failed at all of",
        "Signing in needs a quorum. To see which members are down: kvctl doctor",
        DIAGNOSIS_GUIDE,
    ),
    Advice(
        ": connection refused|: the socket doesn't exist",
        "Nothing listens there. Start the member, or correct the address (--endpoints)",
        DIAGNOSIS_GUIDE,
    ),
    Advice("host name can't be resolved", "Check the spelling of the address, and your DNS"),
    Advice("not a client port", "Use one of the member's --advertise-client-urls (port 2379)"),
    Advice(
        "no route to host|connection (attempt timed out|failed|was closed)",
        "Check that the member runs, and that no firewall or proxy blocks it: kvctl doctor",
        DIAGNOSIS_GUIDE,
    ),
    Advice(
        "deadline exceeded|request timed out|no endpoint answers|signing in takes too long",
        "The member is unreachable or busy, or its cluster has no quorum. To find out which: "
        "kvctl doctor. To wait longer: --command-timeout",
        DIAGNOSIS_GUIDE,
    ),
    Advice(
        "etcdserver: no leader|unhealthy cluster|not enough started members",
        "To see which members have a problem: kvctl doctor",
        DIAGNOSIS_GUIDE,
    ),
    Advice("leader changed|too many requests", "Try again in a few seconds"),
    Advice("not supported for learner", "Use the address of a voter: kvctl member list"),
    Advice("user name is empty", "Sign in with --user NAME", "users#enable-authentication"),
    Advice("invalid user ID or password", "Check --user and --password, or ETCDCTL_USER"),
    Advice(AUTHORS_DENIED, AUTHORS_HINT),
    Advice(
        DENIED, "Choose keys that the user may read: kvctl log --prefix PREFIX", commands=("log",)
    ),
    Advice(
        DENIED, "This command needs the role root. Ask an administrator", commands=ROOT_COMMANDS
    ),
    Advice(
        f"{DENIED}|permission denied: the user",
        "To see what the user's roles allow: kvctl user get NAME --detail",
        "users#give-a-team-a-prefix",
    ),
    Advice(
        "database space exceeded",
        "The database is full, or this user is stopped for at least five minutes because its "
        "writes would fill it. To see which, and what to do: kvctl doctor",
        "recovery#the-database-is-full",
    ),
    Advice(
        "corrupt cluster",
        "Compare the members: kvctl endpoint hashkv --cluster",
        "recovery#the-members-have-different-data",
    ),
    Advice(
        "revision has been compacted",
        "Choose a later revision. Only a backup has the earlier ones",
    ),
    Advice("is a future revision", "To see the current revision: kvctl endpoint status -w json"),
    Advice("Received message larger", "Read fewer keys at once, or raise --max-recv-bytes"),
    Advice(
        "request is too large|message larger than max",
        "Send a smaller request, or raise --max-request-bytes of both kvctl and the members",
    ),
    Advice("too many operations in txn", "Split the transaction, or raise --max-txn-ops"),
    Advice("lease not found", "The lease may have expired. To see the leases: kvctl lease list"),
    Advice(
        "member not found|bad member ID|^strconv.ParseUint",
        "No member has this name or ID. To see the members: kvctl member list",
    ),
    Advice(
        "in sync with leader",
        "Try again when the learner runs and has caught up. If it doesn't, check its peer URL and "
        "read its log",
    ),
    Advice("too large lease TTL", "A lease can last up to 9,000,000,000 seconds"),
    Advice(
        "root user does not (exist|have root role)",
        "First create the user root, and grant it the role root",
        "users#enable-authentication",
    ),
    Advice("user name not found", "To see the users: kvctl user list"),
    Advice("role name not found", "To see the roles: kvctl role list"),
    Advice('"restore" for "kvctl snapshot"', "Use kvutl snapshot restore", "restore"),
    Advice('"status" for "kvctl snapshot"', "Use kvutl snapshot status", "backup"),
    Advice('"verify" for "kvctl snapshot"', "Use kvutl snapshot verify", "backup"),
)
"""The hints for known errors. An error gets the first hint whose pattern matches its message."""


def advice_for(message: str, command: str = "") -> list[str]:
    """Return the lines to print after an error message of the top-level `command`, such as "get";
    none if there is nothing to add."""
    for advice in ADVICE:
        is_for_command = not advice.commands or command in advice.commands
        if is_for_command and re.search(advice.pattern, message):
            lines = [f"Hint: {advice.next_step}"]
            if advice.guide:
                lines.append(f"Guide: {guides.command(advice.guide)}")
            return lines
    return []
