"""Polls clusters, records their health over time, and reads those records.

All pages share one poll and diagnosis per second (`sampler.py`); `/metrics` is read every ten
seconds. A member that doesn't respond delays one page once. After that, pages show its last known
values with their age. A poll older than a minute counts as unknown, and a check that can't reach
the cluster resolves no alerts.
"""
