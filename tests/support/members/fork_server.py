"""Imports `kvserver` once, and forks a member for each request of `forked.py`.

It runs with the Python of the programs under test, which can't import the other test modules.
"""

import gc
import json
import os
import socket
import sys
from importlib import import_module

REQUEST_BYTES_MAX = 200_000


def wait_for_request() -> tuple[dict, int]:
    """Answer each request with the ID of a new process. Only that process returns, with the request
    and the file descriptor of its log."""
    with socket.socket(fileno=os.dup(0)) as channel:
        while True:
            message, descriptors, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 1)
            if not message:  # the test process has ended
                os._exit(0)
            request = json.loads(message)
            if pid := fork_orphan(request["process_group"]):
                os.close(descriptors[0])
                channel.send(b"%d" % pid)
            else:
                return request, descriptors[0]


def fork_orphan(process_group: int) -> int:
    """Fork twice, so that the test process adopts the child. The result is that of `os.fork`."""
    reading, writing = os.pipe()
    try:
        if parent := os.fork():
            os.waitpid(parent, 0)
            return int(os.read(reading, 20))
        if child := os.fork():
            os.setpgid(child, process_group)
            os.write(writing, b"%d" % child)
            os._exit(0)
        return 0
    finally:
        os.close(reading)
        os.close(writing)


def take_over(request: dict, log: int) -> None:
    """Give this process the streams, directory, variables and arguments of a new member."""
    null = os.open(os.devnull, os.O_RDONLY)
    for number, descriptor in enumerate((null, log, log)):
        os.dup2(descriptor, number)
    os.close(null)
    os.close(log)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["variables"])
    sys.argv[:] = request["arguments"]
    sys.orig_argv[1:] = request["arguments"]  # a member restarts itself with these


if __name__ == "__main__":
    gc.disable()
    from kvserver.__main__ import main

    import_module("kvserver.app.command")
    gc.freeze()
    take_over(*wait_for_request())
    main()
