from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AuthorsRequest(_message.Message):
    __slots__ = ("revisions", "times_only")
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    TIMES_ONLY_FIELD_NUMBER: _ClassVar[int]
    revisions: _containers.RepeatedScalarFieldContainer[int]
    times_only: bool
    def __init__(self, revisions: _Optional[_Iterable[int]] = ..., times_only: _Optional[bool] = ...) -> None: ...

class Author(_message.Message):
    __slots__ = ("revision", "time", "address", "user", "request", "is_address_hidden")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    IS_ADDRESS_HIDDEN_FIELD_NUMBER: _ClassVar[int]
    revision: int
    time: int
    address: str
    user: str
    request: str
    is_address_hidden: bool
    def __init__(self, revision: _Optional[int] = ..., time: _Optional[int] = ..., address: _Optional[str] = ..., user: _Optional[str] = ..., request: _Optional[str] = ..., is_address_hidden: _Optional[bool] = ...) -> None: ...

class AuthorsResponse(_message.Message):
    __slots__ = ("authors",)
    AUTHORS_FIELD_NUMBER: _ClassVar[int]
    authors: _containers.RepeatedCompositeFieldContainer[Author]
    def __init__(self, authors: _Optional[_Iterable[_Union[Author, _Mapping]]] = ...) -> None: ...
