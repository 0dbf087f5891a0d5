"""Watches: from applied revisions to responses on many streams (spec/watch.md).

A watcher is a position in the history. A synced one gets each revision when it is applied; an
unsynced one reads the store from its position until it has caught up. Events aren't buffered per
watcher: if a stream is blocked, its watchers become unsynced. So memory is bounded by the streams'
queues, and no event can be lost, repeated or reordered.

`hub` changes the watchers' phases, `stream` handles requests, `synced` finds the watchers of a key,
`unsynced` sends history in slices (`slice`), `encoded` and `messages` create the responses.
`long_revision` encodes very large revisions in steps; `held_output` queues later responses.
"""

from kvserver.watch.hub import WatchHub
from kvserver.watch.stream import WatchStream

__all__ = ["WatchHub", "WatchStream"]
