"""Parses prefix rules and validates values against them.

A prefix rule is a set of limits that an admin defines for the keys under a prefix, such as a
maximum value size or a JSON Schema. `rpc/prefix_rules.py` enforces the rules."""

RULES_PREFIX = b"keydeck/rules/"
RULES_MAX = 200
"""The maximum number of rules that limit key prefixes. Further rules are ignored."""
