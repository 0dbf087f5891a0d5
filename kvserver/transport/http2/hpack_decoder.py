"""Decodes request header blocks (HPACK, RFC 7541), and caches the results.

A gRPC client sends almost the same headers with every call, so the decoded headers (a
`RequestHead`) are cached. But a block refers to table entries by index, and the indexes shift with
each insertion. So this module gives each entry a permanent *number*: 1 to 61 in the static table,
and from 62 upwards in the order of insertion into the dynamic table.

There are two caches:

- `_blocks` is keyed by a block's bytes. It is valid until the dynamic table changes.
- `_heads` is keyed by a block's entry numbers and literal fields, and stays valid. A literal
  `grpc-timeout` is left out of the key, because it differs in every call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from hpack.table import HeaderTable

from kvserver.transport.errors import COMPRESSION_ERROR, ConnectionFault
from kvserver.transport.grpc.framing import parse_timeout
from kvserver.transport.http2 import huffman
from kvserver.transport.http2.request_head import HeadBuilder, RequestHead

Field = tuple[bytes, bytes]
"""A header's name and value."""
Decoded = tuple[RequestHead, float | None]
"""A request's headers, and its timeout in seconds if it has one."""

TABLE_BYTES: Final = 4096
"""Size of the HPACK dynamic table. It is the protocol's default, so it isn't announced."""
FIELD_OVERHEAD_BYTES: Final = 32
BLOCKS_MAX: Final = 128
BLOCK_BYTES_MAX: Final = 4096
"""Maximum size of a header block that is cached."""
FIELDS_CACHED_MAX: Final = 64
HEADS_MAX: Final = 256
ENTRY_BYTES: Final = 256
"""The memory of a cache entry, without its content."""
_STATIC_LENGTH: Final = 61
_STATIC: Final[list[Field]] = [(b"", b""), *HeaderTable.STATIC_TABLE]
_FIRST_DYNAMIC: Final = _STATIC_LENGTH + 1
EVICTED_MAX: Final = 64
"""Entries that are evicted from the HPACK table are freed together when there are this many."""
LARGE_BLOCK_BYTES: Final = 256
"""After a header block larger than this, evicted HPACK table entries are freed at once."""
_TIMEOUT: Final = b"grpc-timeout"
_VARINT_SHIFT_MAX: Final = 21

# The first byte of a field starts with a bit pattern for its representation (RFC 7541 §6). The
# remaining bits, selected by the mask, hold an integer. If all are set, more bytes of it follow.
_INDEXED: Final = 0x80
_INDEXED_MASK: Final = 0x7F
_INSERTED_LITERAL: Final = 0x40
_INSERTED_LITERAL_MASK: Final = 0x3F
_SIZE_UPDATE: Final = 0x20
_SIZE_UPDATE_MASK: Final = 0x1F
_OTHER_LITERAL_MASK: Final = 0x0F


def long_integer(block: bytes, position: int, value: int) -> tuple[int, int]:
    """Decode the continuation bytes of an integer whose first byte held `value` (RFC 7541 §5.1).
    Return the integer and the position after it.

    Raises `ConnectionFault` if the integer is too long, or `IndexError` if it is incomplete."""
    shift = 0
    while True:
        byte = block[position]
        position += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
        if shift > _VARINT_SHIFT_MAX:
            raise ConnectionFault(
                COMPRESSION_ERROR, "malformed header block: an HPACK integer is longer than 5 bytes"
            )


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    """Return the string at `position`, and the position after it (RFC 7541 §5.2)."""
    first = block[position]
    position += 1
    length = first & 0x7F
    if length == 0x7F:
        length, position = long_integer(block, position, 0x7F)
    end = position + length
    if end > len(block):
        raise ConnectionFault(
            COMPRESSION_ERROR, "malformed header block: it ends in the middle of a string"
        )
    data = block[position:end]
    if first & 0x80:
        data = huffman.decode(data)
    return data, end


class HeaderDecoder:
    """Decodes the request headers of one connection, and maintains its HPACK dynamic table."""

    __slots__ = (
        "_blocks",
        "_build",
        "_bytes",
        "_bytes_max",
        "_entries",
        "_first_live",
        "_first_stored",
        "_heads",
        "_record_growth",
        "_sizes",
    )

    def __init__(self, build: HeadBuilder, record_growth: Callable[[int], None]) -> None:
        """`build` turns decoded fields into a `RequestHead`. `record_growth` reports to the memory
        budget the size in bytes of everything that is decoded or cached."""
        self._record_growth = record_growth
        self._build = build
        self._entries: list[Field] = []
        """The HPACK dynamic table, preceded by evicted entries that haven't been freed yet."""
        self._sizes: list[int] = []
        """The size of each table entry in `_entries`; a separate list is faster to scan."""
        self._first_stored = _FIRST_DYNAMIC
        """The permanent number of the table entry `_entries[0]`."""
        self._first_live = _FIRST_DYNAMIC
        """The permanent number of the oldest HPACK table entry that hasn't been evicted."""
        self._bytes = 0
        self._bytes_max = TABLE_BYTES
        self._blocks: dict[bytes, Decoded] = {}
        self._heads: dict[tuple[int | Field, ...], Decoded] = {}

    @property
    def newest_head(self) -> RequestHead | None:
        """Return the request headers that were cached most recently, or None. Headers with an auth
        token are preferred, because clients send some requests without their token."""
        heads = [head for head, _ in (self._heads or self._blocks).values()]
        heads = [head for head in heads if head.has_token] or heads
        return heads[-1] if heads else None

    @property
    def table_bytes(self) -> int:
        """The estimated memory of the HPACK table."""
        return sum(self._sizes) + len(self._sizes) * ENTRY_BYTES

    def trim(self) -> None:
        """Empty the caches to free memory. Only `newest_head` is kept."""
        self._blocks.clear()
        if len(self._heads) > 1:
            kept = self.newest_head
            numbers = [numbers for numbers, (head, _) in self._heads.items() if head is kept][-1]
            self._heads = {numbers: self._heads[numbers]}

    def decode(self, block: bytes) -> Decoded:
        """Decode a header block into (headers, timeout in seconds or None). Raises
        `ConnectionFault` if the block isn't valid HPACK."""
        known = self._blocks.get(block)
        if known is not None:
            return known
        entries_before = len(self._entries)
        bytes_max_before = self._bytes_max
        try:
            numbers, timeout = self._parse_fields(block)
        except (IndexError, KeyError, huffman.HuffmanError) as error:
            raise ConnectionFault(COMPRESSION_ERROR, "malformed header block") from error
        is_cacheable = len(block) <= BLOCK_BYTES_MAX and len(numbers) <= FIELDS_CACHED_MAX
        decoded = self._resolve(tuple(numbers), is_cacheable)
        if timeout is not None:
            head, _ = decoded
            decoded = (head, parse_timeout(timeout))
        has_new_entries = len(self._entries) != entries_before
        if has_new_entries or self._bytes_max != bytes_max_before:
            self._blocks.clear()
            evicted = self._first_live - self._first_stored
            if evicted >= EVICTED_MAX or len(block) > LARGE_BLOCK_BYTES:
                del self._entries[:evicted]
                del self._sizes[:evicted]
                self._first_stored = self._first_live
        elif is_cacheable:
            if len(self._blocks) >= BLOCKS_MAX:
                self._blocks.clear()
            self._blocks[block] = decoded
            self._record_growth(len(block) + ENTRY_BYTES)
        return decoded

    def _parse_fields(self, block: bytes) -> tuple[list[int | Field], bytes | None]:
        """Parse a block, and update the dynamic table. Return the block's fields, and separately
        the value of a literal `grpc-timeout`. A field that is in a table is returned as its entry
        number, and any other field as (name, value)."""
        # One loop instead of a method per representation saves about 2 us per call with a deadline.
        numbers: list[int | Field] = []
        timeout = None
        position = 0
        size = len(block)
        append = numbers.append
        # An index into the dynamic table refers to the entry with the number `base - index`.
        # The loop converts `index` to that number in place. A static index equals its number.
        base = self._first_stored + len(self._entries) + _STATIC_LENGTH
        oldest = self._first_live
        while position < size:
            first = block[position]
            position += 1
            if first >= _INDEXED:
                index = first & _INDEXED_MASK
                if index == _INDEXED_MASK:
                    index, position = long_integer(block, position, _INDEXED_MASK)
                if index > _STATIC_LENGTH:
                    index = base - index
                    if index < oldest:
                        raise KeyError(index)
                elif index == 0:
                    raise KeyError(index)
                append(index)
                continue
            if first >= _INSERTED_LITERAL:
                mask = _INSERTED_LITERAL_MASK
            elif first < _SIZE_UPDATE:
                mask = _OTHER_LITERAL_MASK
            else:
                follows_field = bool(numbers or timeout)
                position = self._resize(block, position, first & _SIZE_UPDATE_MASK, follows_field)
                oldest = self._first_live
                continue
            # A literal field. Its name is in a table, or follows as a string if the index is 0.
            index = first & mask
            if index == mask:
                index, position = long_integer(block, position, mask)
            if index > _STATIC_LENGTH:
                index = base - index
                if index < oldest:
                    raise KeyError(index)
            if index:
                name, _ = self._field(index)
            else:
                name, position = _string(block, position)
            value, position = _string(block, position)
            number: int | Field = (name, value)
            if first >= _INSERTED_LITERAL:
                number = self._insert(name, value)
                base += 1
                oldest = self._first_live
            if name == _TIMEOUT:
                timeout = value
            else:
                append(number)
        return numbers, timeout

    def _field(self, number: int) -> Field:
        return (
            _STATIC[number]
            if number <= _STATIC_LENGTH
            else self._entries[number - self._first_stored]
        )

    def _insert(self, name: bytes, value: bytes) -> int | Field:
        size = len(name) + len(value) + FIELD_OVERHEAD_BYTES
        self._bytes += size
        number = self._first_stored + len(self._entries)
        self._entries.append((name, value))
        self._sizes.append(size)
        if self._bytes > self._bytes_max:
            self._evict()
        return number

    def _evict(self) -> None:
        while self._bytes > self._bytes_max:
            self._bytes -= self._sizes[self._first_live - self._first_stored]
            self._first_live += 1

    def _resize(self, block: bytes, position: int, size: int, follows_field: bool) -> int:
        """Apply an update of the dynamic table's size, and return the position after it."""
        if size == _SIZE_UPDATE_MASK:
            size, position = long_integer(block, position, _SIZE_UPDATE_MASK)
        if follows_field:
            raise ConnectionFault(COMPRESSION_ERROR, "a table size update must precede all headers")
        if size > TABLE_BYTES:
            raise ConnectionFault(
                COMPRESSION_ERROR, f"the header table must not exceed {TABLE_BYTES} bytes"
            )
        self._bytes_max = size
        self._evict()
        return position

    def _resolve(self, numbers: tuple[int | Field, ...], remember: bool) -> Decoded:
        """Convert the fields that `_parse_fields` returned into a `RequestHead` and a timeout. If
        `remember` is true, cache the result."""
        known = self._heads.get(numbers)
        if known is not None:
            return known
        fields = []
        numbers_without_timeout = []
        timeout = None
        for number in numbers:
            field = self._field(number) if isinstance(number, int) else number
            name, value = field
            if name == _TIMEOUT:
                timeout = parse_timeout(value)
            else:
                fields.append(field)
                numbers_without_timeout.append(number)
        if timeout is None:
            head = self._build(fields)
        else:  # calls that differ only in their timeout share a head
            head, _ = self._resolve(tuple(numbers_without_timeout), remember)
        decoded: Decoded = (head, timeout)
        self._record_growth(head.memory_bytes + ENTRY_BYTES)
        if remember:
            if len(self._heads) >= HEADS_MAX:
                self._heads.clear()
            self._heads[numbers] = decoded
        return decoded
