"""Watches: from applied revisions to responses on many streams (spec/watch.md).

Each watcher has a position: the next revision that it needs. A synced watcher gets each revision
when the revision is applied. An unsynced watcher reads past events from the store until it has
caught up. Events aren't buffered per watcher: if a stream is blocked, its watchers become unsynced.
So memory is bounded by the streams' queues, and no event can be lost, repeated or reordered.

    stream.py              handles the requests of one stream
    hub.py                 distributes events, and marks watchers as synced or unsynced
    synced_watchers.py     finds the watchers of a key
    unsynced_watchers.py   sends past events, which history_batch.py reads
    encoded_events.py      encodes each event once for all watchers
    delivery.py            builds and sends the responses
    long_revision.py       encodes a revision with very many events in steps
    deletion_sender.py     sends a deletion of very many keys to the synced watchers
"""
