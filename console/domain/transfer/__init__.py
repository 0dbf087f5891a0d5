"""Describes the planned writes of an import, copy, move or restore of many keys."""
