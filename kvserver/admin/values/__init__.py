"""Parses, compares, masks and exports values.

`value_diff.py` compares values by the fields that `value_fields.py` parses, and `secret_masks.py`
hides their secrets. `change_summary.py` combines both for stored values.
"""
