"""Creates the message classes of the generated `*_pb2.py` modules, in a separate descriptor pool.

In protobuf's default pool, our messages would conflict with those of any other etcd client in the
process. The generated modules therefore call `load` instead of containing protoc's usual code. That
code would also refuse to run with older releases of protobuf."""

from __future__ import annotations

from functools import cache
from typing import Any

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

POOL = DescriptorPool()


def load(module: dict[str, Any], serialized_file: bytes) -> None:
    """Add the messages and enums of a `FileDescriptorProto` to a module's globals."""
    file = module["DESCRIPTOR"] = POOL.AddSerializedFile(serialized_file)
    for name, enum in file.enum_types_by_name.items():
        module[name] = EnumTypeWrapper(enum)
        module.update((value.name, value.number) for value in enum.values)
    for name, message in file.message_types_by_name.items():
        module[name] = _message_class(message, module["__name__"], name)


@cache
def is_repeated(field: Any) -> bool:
    """Whether a field is a list. Works with both old and new releases of protobuf."""
    return (
        field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
    )


def _message_class(message: Any, module_name: str, path: str) -> type:
    message_class = GetMessageClass(message)
    # pickle finds the class by these two names.
    message_class.__module__ = module_name
    message_class.__qualname__ = path
    for name, nested in message.nested_types_by_name.items():
        setattr(message_class, name, _message_class(nested, module_name, f"{path}.{name}"))
    return message_class
