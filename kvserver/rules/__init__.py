"""The format of rules for prefixes, and value checks. `rpc/prefix_rules.py` enforces them."""

RULES_PREFIX = b"keydeck/rules/"
RULES_MAX = 200
"""The maximum number of rules. Members ignore further keys under RULES_PREFIX."""
