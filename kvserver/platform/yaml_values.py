"""A YAML loader that reads values as Go's libraries do."""

from __future__ import annotations

import re

import yaml


class YamlLoader(yaml.SafeLoader):
    """Parses plain scalars like Go: `1e5` is a number, and a date is a string."""


_DATE = "tag:yaml.org,2002:timestamp"
YamlLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != _DATE]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
YamlLoader.add_implicit_resolver(
    "tag:yaml.org,2002:float",
    re.compile(r"[-+]?(\.\d+|\d+(\.\d*)?)([eE][-+]?\d+)?$"),
    list("-+.0123456789"),
)
