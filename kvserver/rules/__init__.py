"""The format of rules for prefixes, and value checks. `rpc/prefix_rules.py` enforces them."""

RULES_PREFIX = b"keydeck/rules/"
RULES_MAX = 200
"""Members read only the first keys under RULES_PREFIX."""
