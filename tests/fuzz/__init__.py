"""Fuzzing of all code that parses untrusted bytes: `make fuzz`.

An input is a string of bytes that a target uses up as decisions (`choices.py`): which request to
send, which field to damage, and how. Targets add lengths and checksums afterwards, so every input
gets past the outer layers of its format. atheris mutates the inputs, guided by coverage.

A target is a module in `targets/` with `async def run(choose, directory)`. It catches only the
documented errors of its reader. Any other exception, a hang or too much memory is a failure
(`runner.py`). Members run on virtual time and without threads (`loop.py`), so inputs can be
replayed.
"""
