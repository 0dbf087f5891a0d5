"""The operating system and the event loop: clock, scheduler, failpoints, resource limits."""
