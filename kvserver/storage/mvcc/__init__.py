"""The multi-version store: the key index is in memory, and the records are in the backend.

A *record* is one stored put or deletion of a key. Its *revision key* is the encoded revision under
which the backend stores it. A *long deletion* is a DeleteRange of very many keys.

    store.py             the state, writes, and reads of one key; the next four build on it
    txn.py               transactions; compare.py evaluates their conditions
    range_cursor.py      Range, in the steps of range_slices.py; range_stream.py is RangeStream
    hash_job.py          HashKV and Hash
    deletion_history.py  events and previous values of a long deletion

The parts of the store, which don't import it:

    index.py             all keys; key_tree.py orders them, key_history.py has their revisions
    index_builder.py     builds the index at startup
    long_delete.py       deletions of very many keys, which update the index afterwards
    compaction.py        removes superseded records; waits for the reads in open_reads.py
    hash_scan.py         the checksum of the records
    validation.py        checks of requests that don't depend on the state
    range_query.py, revision.py, event.py    value types

For a Put, `Store.put` records the key's new revision with `Index.put`, encodes the record with
`encode_kv`, and stores it with `Backend.append`. It also creates an event for the watchers.

A Range is parsed into a `RangeQuery`. The index finds the revision keys of the keys in the range,
and `Backend.get_many` reads their records. The response is joined from these stored bytes.

Invariants
- An applied request creates one revision or none (spec/kv.md M3). It fails before its first change
  or not at all.
- A revision's content never changes until a compaction removes it.
- The revision and the compact revision never go back (Z5).
- Long reads run in steps, so that they don't block the event loop.
"""
