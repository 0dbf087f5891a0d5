"""`kvctl auth export` and `kvctl auth import`: users and roles as a file."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from functools import cache

from kvserver.admin.access import commands
from kvserver.admin.access.cluster import apply_step, paced, read_directory
from kvserver.admin.access.document import document_of, read_access_file, yaml_of
from kvserver.admin.access.model import Action, Directory, Step
from kvserver.admin.access.review import Review, review_file
from kvserver.admin.deletion_guard import objection
from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import prefix_end
from kvserver.errors import Code
from kvserver.proto import clients_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_INPUT,
    EXIT_FAILED,
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.access.last_use import last_use_text, read_last_uses
from kvserver.tools.kvctl.applying import (
    STANDARD_INPUT,
    ApplyOptions,
    apply_options,
    input_errors,
    opened,
    repeated_command,
)
from kvserver.tools.kvctl.cluster.clients import range_text
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    connect_to_all_members,
    ctl_command,
    failure_text,
)
from kvserver.tools.kvctl.interruption import deferred_signals

JWT_WARNING = (
    "! If the cluster uses JWTs, these changes invalidate all of them. A client that doesn't "
    "authenticate again, such as one with a fixed JWT, stops working until it gets a new token."
)
DISABLED_WARNING = (
    "! Authentication is disabled, so every client can read and write all keys, whatever the file "
    "says. To enable it, run `kvctl auth enable`."
)
PASSWORDS_WARNING = (
    "! without_password applies only to new users. An existing user keeps its password, which "
    "can't be checked while authentication is disabled."
)
WATCHES_WARNING = (
    "! On members that run etcd, open watches keep receiving values after their user has lost "
    "access. To end these watches, restart those members one at a time after the import."
)
SIGNS = {
    Action.DELETE_USER: "-",
    Action.REVOKE_ROLE: "-",
    Action.REVOKE_PERMISSION: "-",
    Action.CHANGE_PERMISSION: "~",
}
"""The signs of the preview. All other actions have a plus."""


@ctl_command(
    "export",
    help="Print all users, roles and permissions as sorted YAML, without passwords. Permissions "
    "that have no effect are omitted.",
)
def export_auth(settings: CtlSettings) -> None:
    connection = Connection(settings)
    directory = read_directory(connection.client)
    connection.output.show([yaml_of(directory).removesuffix("\n")], data=document_of(directory))


@ctl_command(
    "import",
    arguments="<file>",
    missing_error="auth import needs one file, or - for standard input",
    help="Apply the users and roles of a file in the form of `auth export`, after a preview. Other "
    "users and roles stay as they are, unless you add --prune. Use - for standard input.",
)
@Switch.option("--prune", help="delete the other users except root, and empty the other roles")
@apply_options(
    "the exact number of users that --prune deletes; required if they are more than half of all "
    "users"
)
def import_auth(
    settings: CtlSettings, arguments: tuple[str, ...], prune: bool, apply: ApplyOptions
) -> None:
    [name] = arguments
    apply.check(reads_standard_input=name == STANDARD_INPUT)
    if apply.expect_deletions is not None and not prune:
        bad_arguments("--expect-deletions needs --prune")
    with opened(name) as stream:
        file = read_access_file(stream)
    client = Connection(settings).client
    current = read_directory(client)
    with input_errors(name):
        file.check_roles(current, prunes=prune)
    review = review_file(client, current, file, prunes=prune)
    steps = review.steps
    members = cache(lambda: connect_to_all_members(settings))
    write_lines(_preview(members, steps, file.without_password))
    write_lines([_counted(len(steps), "change")])
    write_lines(_warnings(members, review))
    if apply.exit_code:  # an administrator who was added by hand is drift too
        write_lines(f"! {problem}" for problem in review.problems)
    apply.check_drift(name, differs=review.is_drift)
    if review.problems:
        raise CommandFailed("nothing was changed: " + "\n".join(review.problems), EXIT_BAD_INPUT)
    deletions = len(_users(steps, Action.DELETE_USER))
    _check_deletions(deletions, current, apply)
    deleting = f", and delete {_counted(deletions, 'user')}" if deletions else ""
    revokes = any(step.action in SIGNS for step in steps)
    if not steps or not apply.is_confirmed(f"Apply these changes{deleting}?", deletes=revokes):
        return
    if read_directory(client) != current:
        raise CommandFailed(
            "nothing was changed, because users or roles have changed since the preview. Run the "
            "import again"
        )
    _write(client, steps, file.without_password, pauses=review.affects_clients)


def _warnings(members: Callable[[], Connection], review: Review) -> Iterator[str]:
    if not review.is_auth_enabled:
        yield DISABLED_WARNING
    if review.has_unchecked_passwords:
        yield PASSWORDS_WARNING
    for user in review.users_named_like_roles:
        yield (
            f"! The new user {user!r} has the name of an existing role. If a user with that name "
            "was deleted before, its old certificates will work again."
        )
    for step in review.steps:
        if step.action is Action.GRANT_PERMISSION and step.permission:
            key, end = step.permission.bounds
            if key.endswith(b"*") and end == prefix_end(key):
                yield (
                    f"! The role {step.role!r} gets only the keys {range_text(key, end)}, because "
                    "* isn't a wildcard. To grant all keys with the prefix, remove the *."
                )
    if review.affects_clients:
        if review.may_use_jwts:
            yield JWT_WARNING
        if review.revokes_reading and _any_runs_etcd(members()):
            yield WATCHES_WARNING


def _any_runs_etcd(members: Connection) -> bool:
    """Whether a member lacks Keydeck's Clients service. The address keeps the responses short."""
    request = clients_pb2.ClientsRequest(address="none")
    results = members.fan_out(lambda stubs: stubs.clients.List, request)
    return any(one.failure and one.failure.code is Code.UNIMPLEMENTED for one in results)


def _preview(
    members: Callable[[], Connection], steps: Sequence[Step], without_password: Container[str]
) -> Iterator[str]:
    notes = {
        user: " (without a password)"
        for user in _users(steps, Action.ADD_USER)
        if user in without_password
    }
    if deleted := _users(steps, Action.DELETE_USER):
        uses = read_last_uses(members())
        notes |= {user: f" (last use: {last_use_text(uses.of(user))})" for user in deleted}
    for step in steps:
        if step.permission:
            keys = range_text(*step.permission.bounds)
            text = f"role {step.role}: {step.permission.kind} {keys}"
        elif step.user and step.role:
            text = f"user {step.user}: role {step.role}"
        elif step.user:
            text = f"user {step.user}{notes.get(step.user, '')}"
        elif step.action is Action.RESERVE_NAME:
            text = f"role {step.role} (keeps imports from creating the user again)"
        else:
            text = f"role {step.role}"
        yield f"{SIGNS.get(step.action, '+')} {one_line(text)}"


def _check_deletions(count: int, current: Directory, apply: ApplyOptions) -> None:
    total = len(current.users)
    if reason := objection(count, total, apply.expect_deletions):
        raise CommandFailed(
            f"the import would delete {count} of {total} users, {reason}. Nothing was changed. "
            "Check the file. If you do want to delete these users, state their number in "
            "--expect-deletions",
            EXIT_BAD_INPUT,
        )


def _write(
    client: Client, steps: Sequence[Step], without_password: Container[str], *, pauses: bool
) -> None:
    done = 0
    uncertain: Sequence[Step] = ()
    try:
        with deferred_signals() as interruption:
            for step in paced(steps) if pauses else steps:
                if interruption.name:
                    reason = f"interrupted by {interruption.name}"
                    raise _stopped(steps, done, reason, interruption.status)
                apply_step(client, step, without_password)
                done += 1
        print(f"{_counted(done, 'change')} applied")
    except CallFailed as failure:
        reason = failure_text(failure)
        if failure.is_outcome_unknown:
            uncertain = steps[done : done + 1]
        for user in _users(uncertain, Action.DELETE_USER):
            reason += f". If {user!r} was deleted, subtract 1 from --expect-deletions below"
        raise _stopped(steps, done, reason, EXIT_FAILED) from None
    finally:  # a repeated import wouldn't know that these users are new
        for user in _users([*steps[:done], *uncertain], Action.ADD_USER):
            if user not in without_password:
                print(one_line(f"Set a password with: {commands.kvctl('user passwd', user)}"))


def _stopped(steps: Sequence[Step], done: int, reason: str, status: int) -> CommandFailed:
    deletions = len(_users(steps[done:], Action.DELETE_USER))
    command = repeated_command(expect_deletions=deletions or None)
    return CommandFailed(
        f"{reason}. {done} of {len(steps)} changes were applied. To finish, run:\n  {command}",
        status,
    )


def _users(steps: Sequence[Step], action: Action) -> list[str]:
    return [step.user for step in steps if step.action is action]


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
