"""Helpers for using the operating system and the event loop, such as the clock, the scheduler of
background work, failpoints and resource limits."""
