"""Repairs two things that a program can inherit from its parent process. Go's runtime does the same
for etcd's programs."""

from __future__ import annotations

import os
import signal
import sys

STREAMS = (("stdin", "r"), ("stdout", "w"), ("stderr", "w"))
"""The standard streams in the order of their file descriptors, with their modes."""


def reset_inherited_state() -> None:
    """Open /dev/null in place of closed standard streams, and stop ignoring SIGCHLD. Every entry
    point calls this first.

    Python sets a closed stream to None, and the next file or socket would get its descriptor. If
    SIGCHLD is ignored, the kernel discards a child's exit status, and Python reports it as 0."""
    for descriptor, (name, mode) in enumerate(STREAMS):
        if getattr(sys, name) is None:
            null = os.open(os.devnull, os.O_RDWR)
            if null != descriptor:
                os.dup2(null, descriptor)
                os.close(null)
            os.set_inheritable(descriptor, True)
            stream = open(descriptor, mode, errors="backslashreplace", closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
