"""The multi-version store: the key index in memory, the records in the backend.

    store.py         reads and writes; the interface for other packages
    revision.py      encoded revisions
    kv_codec.py      encoded KeyValues and response fields
    event.py         a change, for watchers
    key_history.py   the revisions of one key
    key_tree.py      keys in order, each with its newest revision and its history
    index.py         all keys: live ones, deleted ones, counting
    range.py         Range; range_slices.py does the work, range_stream.py is RangeStream
    txn.py           transactions; compare.py their compares, txn_check.py checks before proposing
    long_delete.py   deletions of very many keys, which update the index afterwards
    compaction.py    removes superseded records; open_reads.py the reads that delay it
    hash.py          HashKV
    restore.py       builds the index at start

A Put: `Store.put` -> `Index.put` (its revision and generation) -> `encode_kv` -> `Backend.append`
-> an Event. A Range: `RangeQuery` -> positions in the ordered live keys -> their revisions ->
`Backend.get_many` -> a response joined from stored records.

Invariants
- An applied request creates one revision or none (spec/kv.md M3). It fails before its first change
  or not at all.
- A revision's content never changes until a compaction removes it.
- The revision and the compact revision never go back (Z5).
- Long reads run in steps and don't block the event loop. Writes and reads in transactions do.
"""
