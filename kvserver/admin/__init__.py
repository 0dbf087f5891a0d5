"""The logic that kvctl, the operator and the console share. It uses a cluster as a client.

`observer.py` collects the members' statuses for `diagnosis.py`. `value_diff.py` compares values by
the fields that `value_fields.py` parses, and `secret_masks.py` finds secrets in the same fields.
"""
