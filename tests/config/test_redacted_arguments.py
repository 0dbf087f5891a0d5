"""/debug/vars shows the command line without passwords."""

import pytest

from kvserver.config.sources import redacted_arguments


@pytest.mark.parametrize(
    "flag", ["--discovery-password=", "-discovery-password ", "--discovery-password "]
)
def test_password_is_hidden_in_every_spelling_of_its_flag(flag: str) -> None:
    shown = redacted_arguments(f"kvserver {flag}canary --name=x".split())
    assert "canary" not in " ".join(shown)
    assert (shown[0], shown[-1]) == ("kvserver", "--name=x")
