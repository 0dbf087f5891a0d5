"""All hand-written protobuf: encoders and decoders for the paths on which message objects are too
slow, or can't do what etcd does.

Other packages call these functions, and contain no tags or varints themselves. Everything that
isn't hot uses the generated classes in `proto/`. The functions take and return numbers and bytes,
so this package imports none of the packages that it serves. `tests/wire` compares each function
with the protobuf library.
"""
