"""Builds the kvctl commands for users and roles that messages suggest."""

from __future__ import annotations

import shlex
from collections.abc import Sequence


def kvctl(subcommand: str, *operands: str, options: Sequence[str] = ()) -> str:
    """Return a command line for a shell. Only the `operands` are quoted."""
    words = [shlex.quote(operand) for operand in operands]
    if any(operand.startswith("-") for operand in operands):
        return " ".join(["kvctl", subcommand, *options, "--", *words])
    return " ".join(["kvctl", subcommand, *words, *options])


def add_user(name: str, *, has_password: bool) -> str:
    if not has_password:
        return kvctl("user add", name, options=["--no-password"])
    if ":" in name:  # without the option, kvctl would read the name as NAME:PASSWORD
        return kvctl("user add", name, options=['--new-user-password="${PASSWORD:?}"'])
    return kvctl("user add", name)
