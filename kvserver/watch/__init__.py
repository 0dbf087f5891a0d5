"""Watches: from applied revisions to responses on many streams (spec/watch.md).

A watcher is a position in the history. A synced one gets each revision when it is applied; an
unsynced one reads the store from its position until it has caught up. Events aren't buffered per
watcher: if a stream is blocked, its watchers become unsynced. So memory is bounded by the streams'
queues, and no event can be lost, repeated or reordered.

`stream` handles requests and `hub` changes the watchers' phases. `synced_watchers` finds the
watchers of a key; `unsynced_watchers` sends past events, which it reads as a `history_batch`.
`encoded_events` and `delivery` create and send the responses. A revision with very many events is
encoded in steps (`long_revision`); `deletion_sender` does so for synced watchers.
"""
