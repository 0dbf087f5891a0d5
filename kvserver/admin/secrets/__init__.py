"""Finds and masks the secrets in values. Start with `secret_masks.py`."""
