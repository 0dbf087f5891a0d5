"""Watches: from applied revisions to responses on many streams (spec/watch.md).

Each watcher has a position: the next revision that it needs. A synced watcher gets each revision
when the revision is applied. An unsynced watcher reads past events from the store until it has
caught up. Events aren't buffered per watcher: if a stream is blocked, its watchers become unsynced.
So memory is bounded by the streams' queues, and no event can be lost, repeated or reordered.

`stream` handles requests and `hub` changes the watchers' phases. `synced_watchers` finds the
watchers of a key; `unsynced_watchers` sends past events, which it reads as a `history_batch`.
`encoded_events` and `delivery` create and send the responses. A revision with very many events is
encoded in steps (`long_revision`); `deletion_sender` sends such a revision to the synced watchers.
"""
