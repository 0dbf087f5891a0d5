"""The two errors for an invalid configuration. They differ in the exit code of the process
(spec/config.md §1 rules 6-9)."""

from __future__ import annotations

from kvserver.errors import KeydeckError


class ConfigError(KeydeckError):
    """An invalid configuration value. The process exits with code 1."""


class UsageError(KeydeckError):
    """An invalid command line. The process prints its usage and exits with code 2."""
