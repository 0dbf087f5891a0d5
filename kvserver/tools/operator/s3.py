"""Copies backups to and from S3. As a program, it takes `put FILE` or `get NAME FILE`.

The pods of backups and restores run it. `store_from_environment` reads the location; the
credentials are in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import obstore
from obstore.exceptions import BaseError
from obstore.store import ObjectStore, S3Store

SCHEDULED = re.compile(r"-\d{8}-\d{4}\.db$")


def store_from_environment(environment: Mapping[str, str]) -> S3Store:
    """Configure a store from S3_ENDPOINT (empty for AWS), S3_BUCKET, S3_PREFIX and S3_REGION."""
    endpoint = environment.get("S3_ENDPOINT", "")
    other: Any = {"endpoint": endpoint} if endpoint else {}
    return S3Store(
        environment["S3_BUCKET"],
        prefix=environment.get("S3_PREFIX") or None,
        region=environment.get("S3_REGION") or "us-east-1",
        client_options={"allow_http": endpoint.startswith("http://")},
        **other,
    )


@click.group(help=__doc__)
def main() -> None:
    """Copy backups to and from S3."""


@main.command(help="Store FILE under its name, then delete the oldest of a schedule.")
@click.argument("file", type=click.Path(exists=True, path_type=Path))
def put(file: Path) -> None:
    """Upload a backup. If KEEP is set, only that many scheduled backups of CLUSTER are kept."""
    store = store_from_environment(os.environ)
    upload(store, file)
    keep, cluster = os.environ.get("KEEP", ""), os.environ.get("CLUSTER", "")
    if keep:
        for name in expired(
            [found["path"] for found in store.list().collect()], cluster, int(keep)
        ):
            obstore.delete(store, name)


def upload(store: ObjectStore, file: Path) -> None:
    """Store a file under a name that is not in use, and read it back to check it."""
    with suppress(FileNotFoundError):  # not every S3 server supports conditional writes
        store.head(file.name)
        raise click.ClickException(f"{file.name} already exists, and a backup is never overwritten")
    store.put(file.name, file)
    stored = hashlib.sha256()
    for chunk in store.get(file.name).stream():
        stored.update(chunk)
    with file.open("rb") as original:
        if stored.digest() != hashlib.file_digest(original, "sha256").digest():
            store.delete(file.name)
            raise click.ClickException(f"the stored {file.name} differs from the backup")


def expired(names: list[str], cluster: str, keep: int) -> list[str]:
    """Return the names of the cluster's scheduled backups except the newest `keep`."""
    scheduled = [
        name
        for name in names
        if (found := SCHEDULED.search(name)) and name[: found.start()] == cluster
    ]
    return sorted(scheduled, reverse=True)[keep:]


@main.command(help="Write the backup NAME to FILE.")
@click.argument("name")
@click.argument("file", type=click.Path(path_type=Path))
def get(name: str, file: Path) -> None:
    with file.open("wb") as output:
        for chunk in obstore.get(store_from_environment(os.environ), name).stream():
            output.write(chunk)


if __name__ == "__main__":
    try:
        main()
    except (BaseError, OSError) as error:
        raise SystemExit(f"Error: {str(error).splitlines()[0]}") from None
