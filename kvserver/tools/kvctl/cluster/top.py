"""`kvctl top`, a live view of the members, their requests and the most written key prefixes."""

from __future__ import annotations

import click

from kvserver.tools.cli.arguments import UNSIGNED
from kvserver.tools.kvctl.connection import CtlSettings, ctl_command


@ctl_command(
    "top",
    help="Show the members, requests per second and the most written prefixes until interrupted. "
    "Without a terminal it prints them once.",
)
@click.option("--interval", type=UNSIGNED, default=2, help="seconds between updates (default 2)")
@click.option(
    "--depth",
    type=UNSIGNED,
    default=2,
    help="group writes by this many levels of their keys (default 2)",
)
def top(settings: CtlSettings, interval: int, depth: int) -> None:
    from kvserver.tools.kvctl.cluster.dashboard import show_dashboard  # slow to import

    show_dashboard(settings, interval, depth)
