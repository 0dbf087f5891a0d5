"""A `Target` in S3, Google Cloud Storage or Azure Blob Storage, through obstore."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, BinaryIO

from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import from_url

from kvserver.backup.errors import Damaged, TargetError

RETRIES: Any = {"max_retries": 2, "retry_timeout": timedelta(seconds=10)}
"""obstore would retry for three minutes. A command must fail sooner, and the runner retries."""
TIMEOUTS = {"timeout": "1h", "read_timeout": "30s"}
"""A snapshot's download may take long, but must not stall."""


class Bucket:
    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        self.url = url
        config: Any = dict(options)
        client: Any = dict(TIMEOUTS)
        endpoint = config.get("endpoint")
        if endpoint is not None and not re.fullmatch(r"https?://[^\s/]+\S*", endpoint):
            raise TargetError("a backup URL's endpoint must begin with https:// or http://")
        if endpoint and endpoint.startswith("http://"):
            client["allow_http"] = True
        with self._explained("open"):
            self._store = from_url(url, config=config, client_options=client, retry_config=RETRIES)

    def list(self, folder: str) -> dict[str, int]:
        with self._explained("read"):
            objects = self._store.list_with_delimiter(folder)["objects"]
        return {found["path"]: found["size"] for found in objects}

    def names_after(self, folder: str, start: str) -> Iterator[str]:
        with self._explained("read"):
            for page in self._store.list(folder, offset=start):
                yield from (found["path"] for found in page)

    def read(self, name: str, file: BinaryIO) -> None:
        with self._explained("read"):
            try:
                for chunk in self._store.get(name).stream():
                    file.write(chunk)
            except FileNotFoundError:
                raise Damaged(f"{name} is missing in {self.url}") from None

    def write(self, name: str, file: BinaryIO) -> None:
        with self._explained("write to"):
            self._store.put(name, file)

    def delete(self, name: str) -> None:
        with self._explained("delete from"), suppress(FileNotFoundError):
            self._store.delete(name)

    @contextmanager
    def _explained(self, action: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise TargetError(f"can't {action} {self.url}: {_reason(error)}") from None
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # Rust's; the class can't be imported
                raise
            text = "the endpoint or the credentials have invalid characters"
            raise TargetError(f"can't {action} {self.url}: {text}") from None


def _reason(error: Exception) -> str:
    """Shorten an error of obstore. Its text has the request's URL and the response, which can both
    contain credentials."""
    text = str(error)
    if code := re.search(r"<Code>(\w+)</Code>", text):
        return f"the server answers {code[1]}"
    if isinstance(error, PermissionDeniedError | UnauthenticatedError):
        return "access is denied"
    if status := re.search(r"status code: (\d+[\w ]*)", text):
        return f"the server answers {status[1]}"
    if re.search(r"169\.254\.169\.254|metadata\.google\.internal", text):
        return "no credentials were found"
    if "error sending request" in text:
        return "the server doesn't respond"
    return re.sub(r"\?\S+", "", text.partition("\n")[0])
