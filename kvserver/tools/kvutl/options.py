"""The options that every command of `kvutl` has."""

from __future__ import annotations

from functools import partial

import click

from kvserver.tools.cli.arguments import DURATION, Command, GlobalOption
from kvserver.tools.cli.output import FORMATS
from kvserver.tools.kvctl.connection import CtlSettings

utl_command = partial(click.command, cls=Command)

OPTIONS = (
    GlobalOption(
        ["--write-out", "-w"], default="simple", help=f"the output format: {', '.join(FORMATS)}"
    ),
    GlobalOption(
        ["--timeout"],
        type=DURATION,
        default=10.0,
        help="how long defrag and migrate wait for a member to stop (default 10s; 0: no limit)",
    ),
)


class UtlSettings(CtlSettings):
    """The values of kvutl's global options. kvctl's options are included, because `kvutl snapshot
    save` connects to a cluster."""

    timeout: float
    """How many seconds to wait for a running member to stop; 0 waits forever."""
