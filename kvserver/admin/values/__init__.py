"""Parses and compares values.

`value_diff.py` compares values by the fields that `value_fields.py` parses.
"""
