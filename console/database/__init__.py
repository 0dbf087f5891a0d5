"""Adapts the console to PostgreSQL databases that aren't encoded in UTF-8.

The console creates its tables only in UTF-8, but earlier releases accepted every encoding. This
package is also Django's `ENGINE` for PostgreSQL, so Django loads `base.py`."""
