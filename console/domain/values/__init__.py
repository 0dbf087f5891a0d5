"""Decoding, checking, comparing and merging values."""
