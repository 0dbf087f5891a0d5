"""Helps to compare the errors of Keydeck's tools with those of etcd's."""

import re


def without_advice(output: str) -> str:
    """Remove the lines that `kvctl` and `kvutl` add to an error message."""
    return re.sub(r"^(Endpoint|Hint|Guide): .*\n", "", output, flags=re.MULTILINE)
