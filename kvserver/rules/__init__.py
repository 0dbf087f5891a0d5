"""The format of rules for prefixes, and value checks. `rpc/prefix_rules.py` enforces them."""
