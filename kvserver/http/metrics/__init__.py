"""The metrics of this member, under the names that etcd's dashboards and alert rules use
(spec/observability.md §2). Each is read from plain counters when the page is requested.
"""
