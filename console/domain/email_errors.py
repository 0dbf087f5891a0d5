"""Explains why an email wasn't sent.

The library apprise reports the cause only in its log, which has a line for each step of the
connection, and the text of smtplib's exception. That text comes from the server, so only its SMTP
code is shown (see `monitoring/senders.py`).

The wording of that log can change, so pyproject.toml limits apprise's version, and
tests/console/pages/alerts/test_email.py provokes each cause with an SMTP server."""

from __future__ import annotations

import re
from collections.abc import Sequence

EXCEPTION = "Socket Exception: "
STARTTLS_STEP = "Securing connection with STARTTLS"
CODE = re.compile(r"(?:\{'[^']*': )?\(([45]\d\d),|SMTP recipient \S+ was refused: ([45]\d\d)")
"""Matches `(535, b'…')`, `{'to@example.com': (550, b'…')}`, and the warning about one of several
recipients."""


def email_error(log: Sequence[str]) -> str:
    """Return the kind of error and what to check. `log` has apprise's lines at the debug level."""
    causes = [line for line in log if line.startswith((EXCEPTION, "SMTP recipient "))]
    cause = causes[0].removeprefix(EXCEPTION) if causes else ""
    problem, advice = _explain(cause, log)
    code = CODE.match(cause)
    return f"{problem} (SMTP {code[1] or code[2]}). {advice}" if code else f"{problem}. {advice}"


def _explain(cause: str, log: Sequence[str]) -> tuple[str, str]:
    def has(start: str) -> bool:
        return any(line.startswith(start) for line in log)

    if CODE.match(cause) and "STARTTLS" in cause.upper() and not has(STARTTLS_STEP):
        return "The mail server requires encryption", "Use mailtos:// instead of mailto://."
    if cause.startswith(("{", "SMTP recipient ")):
        return "The mail server refused a recipient", "Check the address after to=."
    if has("Sending email to "):
        if re.fullmatch(r"\(\d+, b.*, '[^']*'\)", cause):  # smtplib appends the sender
            advice = "Check the address after from=, and whether the server requires a password."
            return "The mail server refused the sender", advice
        return (
            "The mail server didn't accept the message",
            "Look for the reason in the server's log.",
        )
    if has("Applying user credentials"):
        if "AUTH extension not supported" in cause or "No suitable authentication" in cause:
            advice = "Check the port, or omit the user name and password."
            return "The mail server doesn't accept passwords on this connection", advice
        advice = "Check both, and percent-encode special characters, such as %40 for @."
        return "The mail server rejected the user name or password", advice
    if "CERTIFICATE_VERIFY_FAILED" in cause:
        advice = "Check the host name, and that the console's machine trusts the server's CA."
        return "The mail server's certificate isn't valid", advice
    if cause.startswith("STARTTLS extension not supported"):
        advice = (
            "Check the port, which is usually 587. Without TLS, only mailto:// without a password "
            "is allowed."
        )
        return "The mail server doesn't offer STARTTLS", advice
    if cause.startswith("[SSL") or has(STARTTLS_STEP):
        advice = "Check the port. Port 465 needs the option mode=ssl, and port 587 doesn't."
        return "The TLS handshake with the mail server failed", advice
    if CODE.match(cause):
        advice = "Check that it accepts mail from the console's machine."
        return "The mail server refused the connection", advice
    advice = "Check the host name and the port. Port 465 needs the option mode=ssl."
    return "The connection to the mail server failed", advice
