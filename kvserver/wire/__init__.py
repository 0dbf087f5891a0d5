"""Hand-written protobuf encoders and decoders. They are used where the protobuf library is too slow
or behaves differently from etcd.

No other package contains protobuf tags or varints. The functions work on numbers, bytes and
protobuf messages, so this package doesn't import its users. `tests/wire` compares each function
with the protobuf library."""
