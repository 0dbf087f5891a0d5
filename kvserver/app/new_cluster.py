"""Settings for a member without data: how its cluster is created or joined (spec/cluster.md §2)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from kvserver.app.bootstrap import NewCluster
from kvserver.config import Config
from kvserver.errors import FatalError
from kvserver.platform.url_resolution import Resolve, resolve_host, resolved_url
from kvserver.rafthttp.admission.running_cluster import refuse_if_bootstrapped
from kvserver.rafthttp.joining import join
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.tls import ClientTls


def new_cluster_from(
    config: Config,
    tls: ClientTls | None,
    wall_seconds: float,
    before_forcing: Callable[[int, bool], None],
) -> NewCluster:
    """Build the settings for creating or joining a cluster from the flags. This function doesn't
    contact other members."""
    cluster = {name: tuple(urls) for name, urls in config.initial_cluster.items()}
    urls = tuple(config.initial_cluster.get(config.name, config.initial_advertise_peer_urls))
    other_urls = config.other_peer_urls
    joins = config.initial_cluster_state == "existing"
    raises_revision = config.force_new_cluster and not config.keep_revisions
    return NewCluster(
        config.name,
        urls,
        config.initial_cluster_token,
        cluster,
        join=(lambda: join(config.name, cluster, tls, config.max_learners)) if joins else None,
        check=partial(refuse_if_bootstrapped, urls=other_urls, tls=tls) if other_urls else None,
        validate=lambda: refuse_contradictions(config),
        is_forced=config.force_new_cluster,
        before_forcing=before_forcing,
        forced_bump=ClockBump(wall_seconds) if raises_revision else None,
    )


def refuse_contradictions(config: Config, resolve: Resolve = resolve_host) -> None:
    """Raise `FatalError` unless this member and its peer URLs are in the initial cluster
    (spec/cluster.md §2.1)."""
    cluster = config.initial_cluster
    if config.name not in cluster:
        raise FatalError(
            f'couldn\'t find local name "{config.name}" in the initial cluster configuration'
        )
    all_urls = [url for urls in cluster.values() for url in urls]
    if len(set(all_urls)) != len(all_urls):
        flag_value = ",".join(f"{name}={url}" for name in sorted(cluster) for url in cluster[name])
        raise FatalError(f"initial cluster {flag_value} has duplicate url")
    _check_urls_match(
        config.name, cluster[config.name], config.initial_advertise_peer_urls, resolve
    )


def _check_urls_match(
    name: str, listed: Iterable[str], advertised: Iterable[str], resolve: Resolve
) -> None:
    """Raise `FatalError` unless the URLs `listed` in `--initial-cluster` equal the `advertised`
    peer URLs, either as text or after their host names are resolved."""
    listed_urls = sorted(listed)
    own_urls = sorted(advertised)
    if listed_urls == own_urls:
        return
    resolved_listed = sorted(resolved_url(url, resolve) for url in listed_urls)
    resolved_own = sorted(resolved_url(url, resolve) for url in own_urls)
    if resolved_listed == resolved_own:
        return
    missing = [f"{name}={url}" for url in listed_urls if url not in own_urls]
    if missing:
        raise FatalError(
            f"--initial-cluster has {','.join(missing)} but missing from "
            f"--initial-advertise-peer-urls={','.join(own_urls)} "
            f"({_difference(own_urls, listed_urls, resolved_own, resolved_listed)})"
        )
    unlisted = ",".join(url for url in own_urls if url not in listed_urls)
    flag_value = ",".join(f"{name}={url}" for url in listed_urls)
    raise FatalError(
        f"--initial-advertise-peer-urls has {unlisted} but missing from "
        f"--initial-cluster={flag_value}"
    )


def _difference(
    own_urls: list[str], listed_urls: list[str], resolved_own: list[str], resolved_listed: list[str]
) -> str:
    """Describe how the advertised peer URLs differ from those in `--initial-cluster`."""
    if len(own_urls) != len(listed_urls):
        return f"len([{_quoted(own_urls)}]) != len([{_quoted(listed_urls)}])"
    for own, listed in zip(resolved_own, resolved_listed, strict=True):
        if own != listed:
            return f'resolved urls: "{own}" != "{listed}"'
    raise AssertionError("expected the resolved URLs to differ, but they are equal")


def _quoted(urls: Iterable[str]) -> str:
    return " ".join(f'"{url}"' for url in urls)
