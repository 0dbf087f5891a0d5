"""The server's configuration: etcd's flags, variables and config file (spec/config.md).

`load` runs all steps: `sources` reads the options, `complete` adds defaults and derived values, and
`validate` checks the result. All of them use the table in `flags`. A `Config` is immutable.

If there is a config file, flags and variables are ignored. Otherwise an option comes from its flag
or its variable, but not from both.
"""

from kvserver.config.config import Config
from kvserver.config.errors import ConfigError
from kvserver.config.load import load

__all__ = ["Config", "ConfigError", "load"]
