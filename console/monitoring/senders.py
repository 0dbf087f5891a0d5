"""Sends one alert message to a recipient's address.

The address is either a webhook URL, which gets JSON, or a URL such as slack://…, which the library
apprise handles. There are three security rules:

- An address contains secrets, so errors never show it.
- A mail server's password is sent only with TLS.
- A user must not be able to read from the console's network by entering an internal URL. So errors
  never show the response's body, and redirects aren't followed."""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Sequence
from concurrent.futures import Future
from ipaddress import ip_address, ip_network
from threading import Thread
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import requests

from console.domain.email_errors import EXCEPTION, email_error
from console.domain.https import certificate_problem, verify_option
from console.domain.incidents import (
    OPSGENIE_SERVICES,
    default_options,
    incident_options,
    opsgenie_alias,
)

TIMEOUT_SECONDS = 15.0
ADDRESS_CHARS_MAX = 2000
HTTP_SCHEMES = ("http", "https")
SCHEMES_WITH_HOST = (*HTTP_SCHEMES, "json", "jsons", "form", "forms", "xml", "xmls")
"""The URL schemes whose addresses contain a host name, which must be resolved and checked. Most
other schemes have a secret token in that position."""
METADATA_NETWORKS = tuple(
    map(ip_network, ("169.254.0.0/16", "fe80::/10", "fd00:ec2::254", "100.100.100.200"))
)
FILE_OPTION = re.compile(r"[?&;][\s+]*(template|\w*file|pgp\w*)[\s+]*=", re.IGNORECASE)
"""Options with which apprise reads local files."""
INVALID = "Enter a webhook URL (https://…) or a service URL such as slack://… or pagerduty://…."
TIMED_OUT = "No response in time"

# Silence these libraries, because their log messages can contain secret addresses.
logging.getLogger("apprise").propagate = False
logging.getLogger("urllib3").setLevel(logging.ERROR)
# apprise logs why a connection failed only at this level. `_notify` reads it from the result.
logging.getLogger("apprise").setLevel(logging.DEBUG)


class SendError(Exception):
    """An address is unusable or a message wasn't accepted. The text is safe to display."""


def describe(address: str) -> str:
    """Validate an address and return the name of its service, such as "Slack" or "Webhook". Raises
    `SendError` if the address is invalid or not allowed."""
    # Backslashes are rejected, because URL parsers disagree on whether they end the host name.
    if len(address) > ADDRESS_CHARS_MAX or not address.isprintable() or "\\" in address:
        raise SendError(INVALID)
    try:
        service = _service(address)
        if service is None:
            requests.Request("POST", address).prepare()
        _check_host(address)
    except ValueError:
        raise SendError(INVALID) from None
    return str(service.service_name) if service is not None else "Webhook"


def send(address: str, payload: dict[str, Any]) -> None:
    """Send a message. Raises `SendError` if that fails or takes longer than TIMEOUT_SECONDS."""
    result: Future[None] = Future()

    def run() -> None:
        try:
            _check_host(address)
            service = _service(address, payload)
            if service is None:
                _post(address, payload, verify=verify_option())
            elif service.service_name in OPSGENIE_SERVICES and payload["state"] == "resolved":
                _close_in_opsgenie(service, payload)
            else:
                _notify(service, payload)
            result.set_result(None)
        except SendError as error:
            result.set_exception(error)
        except Exception as error:
            result.set_exception(SendError(f"Sending failed ({type(error).__name__})"))

    # Send in a thread to limit the total time. A socket timeout wouldn't limit a DNS lookup, or a
    # response that arrives byte by byte.
    Thread(target=run, name="send", daemon=True).start()
    try:
        result.result(TIMEOUT_SECONDS)
    except TimeoutError:
        raise SendError(TIMED_OUT) from None


def _service(address: str, payload: dict[str, Any] | None = None) -> Any:
    """Return apprise's plugin for an address, or None for a plain webhook. With a `payload`, the
    plugin is set up for the incident of that alert."""
    from apprise import Apprise, AppriseAsset, OverflowMode  # slow, so only imported when needed
    from apprise.plugins import url_to_dict

    asset = AppriseAsset(app_id="Keydeck", app_desc="Keydeck", http_redirects=False)
    is_http = address.partition("://")[0].lower() in HTTP_SCHEMES
    # apprise knows the webhook URLs of Slack, Discord and others, which need their own format.
    service: Any = Apprise.instantiate(address, asset=asset)
    # Any other HTTP URL is a plain webhook. That includes a URL that apprise takes for the address
    # of its own server product, "Apprise API".
    if is_http and (service is None or service.service_name == "Apprise API"):
        return None
    if service is None:
        raise SendError(INVALID)
    if FILE_OPTION.search(unquote(address)):
        raise SendError("Options that read files, such as template, aren't allowed.")
    if payload and (options := incident_options(str(service.service_name), payload)):
        arguments = default_options(str(service.service_name), payload)
        arguments |= url_to_dict(address) | options
        service = Apprise.instantiate(arguments, asset=asset, suppress_exceptions=False)
    if _is_email(service) and service.password and service.secure_mode == "insecure":
        service.secure_mode = "starttls"  # the port stays the same
    service.optional = False  # otherwise apprise reports a failure as a success
    service.redirects = False
    # apprise passes this attribute on to `requests`. It is False if the address has verify=no.
    service.verify_certificate = service.verify_certificate and verify_option()
    service.overflow_mode = OverflowMode.TRUNCATE
    return service


def _is_email(service: Any) -> bool:
    """Whether the plugin sends through an SMTP server. That of Delta Chat does too."""
    from apprise.plugins.email import NotifyEmail

    return isinstance(service, NotifyEmail)


def _check_host(address: str) -> None:
    """Raise `SendError` if the host resolves to a link-local or cloud metadata address."""
    is_host = address.partition("://")[0].lower() in SCHEMES_WITH_HOST
    flags = 0 if is_host else socket.AI_NUMERICHOST  # a token must not be sent to DNS
    try:
        found = socket.getaddrinfo(unquote(urlsplit(address).hostname or ""), None, flags=flags)
    except (OSError, UnicodeError):
        return  # a proxy may resolve the name; otherwise the request fails
    for *_, socket_address in found:
        host = socket_address[0]
        ip = ip_address(host)
        ip = getattr(ip, "ipv4_mapped", None) or ip
        if any(ip in network for network in METADATA_NETWORKS):
            raise SendError("Link-local and cloud metadata addresses aren't allowed.")


def _post(
    address: str,
    payload: dict[str, Any],
    headers: dict[str, str] | None = None,
    *,
    verify: str | bool,
) -> None:
    try:
        with requests.post(
            address,
            json=payload,
            headers={"User-Agent": "Keydeck", **(headers or {})},
            verify=verify,
            timeout=TIMEOUT_SECONDS,
            allow_redirects=False,
            stream=True,
        ) as response:
            status = response.status_code
    except requests.Timeout:
        raise SendError(TIMED_OUT) from None
    except requests.exceptions.SSLError as error:
        raise SendError(_certificate_error(str(error)) or "TLS handshake failed") from None
    except requests.ConnectionError:
        raise SendError("Connection failed") from None
    if not 200 <= status < 300:
        raise SendError(f"HTTP {status}")


def _close_in_opsgenie(service: Any, payload: dict[str, Any]) -> None:
    """Close an incident by its alias. apprise closes only incidents that it remembers opening, and
    otherwise reports success without a request."""
    from apprise.plugins.jira import JIRA_API_LOOKUP
    from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

    urls = JIRA_API_LOOKUP if service.service_name == "Jira" else OPSGENIE_API_LOOKUP
    alias = quote(opsgenie_alias(payload["key"]))
    _post(
        f"{urls[service.region_name]}/{alias}/close?identifierType=alias",
        {"source": "Keydeck", "note": payload["description"]},
        headers={"Authorization": f"GenieKey {service.apikey}"},
        verify=service.verify_certificate,
    )


def _notify(service: Any, payload: dict[str, Any]) -> None:
    from apprise import Apprise

    from console.domain.alert_text import alert_text  # imports apprise

    _check_audience(service)
    text = alert_text(service, payload)
    with Apprise(service).notify(
        text.body, text.title, text.type, body_format=text.format, log_level=logging.DEBUG
    ) as result:
        if result:
            return
        logs = list(result.logs())
    if _is_email(service):
        raise SendError(email_error([log.message for log in logs]))
    # The other lines of the debug level contain the message and the response's body.
    lines = [log.message for log in logs if log.level != "DEBUG"]
    exceptions = [log.message for log in logs if log.message.startswith(EXCEPTION)]
    raise SendError(_certificate_error(" ".join(exceptions)) or _service_error(lines))


def _check_audience(service: Any) -> None:
    """Raise `SendError` in the cases in which apprise would send nothing, but report success."""
    if service.service_name == "Resend" and not service.targets:
        raise SendError("The URL has no valid email address")
    if service.service_name in ("Emby", "Jellyfin") and not service.sessions():
        raise SendError("No session was found that can show the message")


def _certificate_error(exception: str) -> str | None:
    problem = certificate_problem(exception)
    return problem and f"The server's {problem}"


def _service_error(lines: Sequence[str]) -> str:
    if status := re.search(r"error=(?P<code>\d{3})\b", " ".join(lines)):
        return f"HTTP {status['code']}"
    return "The service is unreachable or rejected the message"
