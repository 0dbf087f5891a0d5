"""Wire messages: our .proto sources and the code generated from them.

`make proto` regenerates every `*_pb2.py` and `*_pb2.pyi` here. The sources are
written from spec/wire-api.md and spec/raft-wire.md; field numbers must never change.
"""
