"""The write-ahead log, in etcd's format. This docstring is the format's specification.

Directory
    `<sequence %016x>-<first index %016x>.wal`   the segments, numbered without gaps; the index is
                                                 that of the first entry that may be in the file
    `0.tmp`, `1.tmp`                             the next segment, preallocated (names alternate);
                                                 missing while there is no space for it
    `*.wal.broken`                               a segment as it was before an incomplete last
                                                 record was cut off
    `*.damaged`                                  files that the member's last repair has set aside
    The first segment is written as `0.tmp` and then renamed. The directory's mode is
    0700, and the files' mode 0600. A process holds an exclusive lock on every segment it may still
    need.

Segment
    Preallocated to 64,000,000 zero bytes. Frames follow one another from offset 0; a frame whose
    length is 0 ends the written part. Each segment begins with a head of three records:
    1. a crc record with the previous segment's last CRC (0 in the first segment);
    2. the metadata;
    3. the hard state, or the snapshot record {0, 0} in the first segment.
    When a write reaches the segment's size, the writer *cuts* the segment:
    1. it truncates the segment to the used length, and syncs it;
    2. it writes the head into the preallocated file, and syncs that file;
    3. it renames that file, and syncs the directory.
    So every segment but the last ends exactly at its last record.

Frame
    An 8-byte little-endian length, one record, and 0-7 zero bytes of padding to a multiple of 8.
    The low 56 bits of the length are the record's size. If there is padding, the top byte is 0x80 |
    the padding's size.

Record
    A protobuf message {1: type, 2: crc, 3: data}. The types and their data are:
    1  metadata   {1: node, 2: cluster}
    2  entry      raftpb.Entry
    3  state      raftpb.HardState
    4  crc        no data; carries the previous segment's last CRC into this segment
    5  snapshot   {1: index, 2: term, 3: conf_state}
    Each CRC continues the previous record's: crc = crc32c(data, previous crc).

Meaning
    An entry at index i replaces every entry from i on. The last state record is the current one. A
    snapshot record is written after its `.snap` file is durable.

State after a crash, and how it is repaired
    - an incomplete log in `<directory>.tmp`, where etcd builds a new log: deleted at the start;
    - `0.tmp` or `1.tmp` in any state, with or without a head: removed;
    - a cut that stopped after step 1: the next write extends the segment, and cuts it again;
    - zeroes where a frame's length would be, and anything after them: the end of the log; what
      follows is zeroed before anything is appended;
    - a torn record at the end of the last segment: the file ends inside it, or its protobuf or CRC
      is bad and one of the 512-byte sectors it covers is all zero. The record is cut off, and a
      copy of the original file is kept;
    - a write that was not synced (a hard state in which only the commit index changed): each of its
      sectors may be old or new, which gives one of the two previous cases;
    - a `.snap` file without its snapshot record: ignored (storage/snap).

Corruption
    Any other state is refused, for example:
    - a wrong CRC in a record that has no all-zero sector;
    - any damage in a segment before the last one;
    - a missing segment or entry, or segments with different metadata;
    - a length that points past the end of the file, although its record is intact and data follows;
    - a log that ends before the position that end_file.py recorded.

The WAL doesn't know when to snapshot or what entries mean.
"""
