"""The names of the console's timeouts, which tests increase or shorten."""

TIMEOUTS = (
    "cluster_api.authors.CALL_SECONDS",
    "cluster_api.authors.SEARCH_CALL_SECONDS",
    "cluster_api.events.HISTORY_SECONDS",
    "cluster_api.maintenance.COMPARISON_SECONDS_MAX",
    "cluster_api.member_metrics.WAIT_SECONDS",
    "cluster_api.reader.READ_SECONDS",
    "cluster_api.reader.STATUS_SECONDS",
    "cluster_api.timeline.SEARCH_SECONDS",
    "cluster_api.writer.WRITE_SECONDS",
    "pages.keys.tree_pane.LEVEL_SECONDS_MAX",
    "monitoring.sampler.LEADER_SECONDS",
    "monitoring.summary.WAIT_SECONDS",
    "pages.overview.views.WAIT_SECONDS",
)
