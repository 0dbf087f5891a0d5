from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClientsRequest(_message.Message):
    __slots__ = ("address",)
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    address: str
    def __init__(self, address: _Optional[str] = ...) -> None: ...

class ConnectedClient(_message.Message):
    __slots__ = ("address", "user", "agent", "connected_seconds", "requests", "messages", "bytes_received", "bytes_sent", "open_calls", "watch_count", "lease_streams", "watches")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    AGENT_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    OPEN_CALLS_FIELD_NUMBER: _ClassVar[int]
    WATCH_COUNT_FIELD_NUMBER: _ClassVar[int]
    LEASE_STREAMS_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    address: str
    user: str
    agent: str
    connected_seconds: int
    requests: int
    messages: int
    bytes_received: int
    bytes_sent: int
    open_calls: int
    watch_count: int
    lease_streams: int
    watches: _containers.RepeatedCompositeFieldContainer[OpenWatch]
    def __init__(self, address: _Optional[str] = ..., user: _Optional[str] = ..., agent: _Optional[str] = ..., connected_seconds: _Optional[int] = ..., requests: _Optional[int] = ..., messages: _Optional[int] = ..., bytes_received: _Optional[int] = ..., bytes_sent: _Optional[int] = ..., open_calls: _Optional[int] = ..., watch_count: _Optional[int] = ..., lease_streams: _Optional[int] = ..., watches: _Optional[_Iterable[_Union[OpenWatch, _Mapping]]] = ...) -> None: ...

class OpenWatch(_message.Message):
    __slots__ = ("stream_id", "watch_id", "key", "range_end")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    stream_id: int
    watch_id: int
    key: bytes
    range_end: bytes
    def __init__(self, stream_id: _Optional[int] = ..., watch_id: _Optional[int] = ..., key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ...) -> None: ...

class SlowCall(_message.Message):
    __slots__ = ("time", "address", "method", "seconds", "content")
    TIME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    time: int
    address: str
    method: str
    seconds: float
    content: str
    def __init__(self, time: _Optional[int] = ..., address: _Optional[str] = ..., method: _Optional[str] = ..., seconds: _Optional[float] = ..., content: _Optional[str] = ...) -> None: ...

class ClientsResponse(_message.Message):
    __slots__ = ("clients", "slow_calls")
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    SLOW_CALLS_FIELD_NUMBER: _ClassVar[int]
    clients: _containers.RepeatedCompositeFieldContainer[ConnectedClient]
    slow_calls: _containers.RepeatedCompositeFieldContainer[SlowCall]
    def __init__(self, clients: _Optional[_Iterable[_Union[ConnectedClient, _Mapping]]] = ..., slow_calls: _Optional[_Iterable[_Union[SlowCall, _Mapping]]] = ...) -> None: ...

class BusyKeysRequest(_message.Message):
    __slots__ = ("seconds",)
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    seconds: int
    def __init__(self, seconds: _Optional[int] = ...) -> None: ...

class BusyKey(_message.Message):
    __slots__ = ("key", "range_end", "reads", "writes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    reads: int
    writes: int
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., reads: _Optional[int] = ..., writes: _Optional[int] = ...) -> None: ...

class BusyKeysResponse(_message.Message):
    __slots__ = ("keys", "member_id")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[BusyKey]
    member_id: int
    def __init__(self, keys: _Optional[_Iterable[_Union[BusyKey, _Mapping]]] = ..., member_id: _Optional[int] = ...) -> None: ...

class DisconnectRequest(_message.Message):
    __slots__ = ("address",)
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    address: str
    def __init__(self, address: _Optional[str] = ...) -> None: ...

class DisconnectResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelWatchRequest(_message.Message):
    __slots__ = ("address", "stream_id", "watch_id")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    address: str
    stream_id: int
    watch_id: int
    def __init__(self, address: _Optional[str] = ..., stream_id: _Optional[int] = ..., watch_id: _Optional[int] = ...) -> None: ...

class CancelWatchResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LastUseRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LastUseResponse(_message.Message):
    __slots__ = ("member_id", "since", "times", "members")
    class TimesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class MembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    TIMES_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    since: int
    times: _containers.ScalarMap[str, int]
    members: _containers.ScalarMap[int, str]
    def __init__(self, member_id: _Optional[int] = ..., since: _Optional[int] = ..., times: _Optional[_Mapping[str, int]] = ..., members: _Optional[_Mapping[int, str]] = ...) -> None: ...
