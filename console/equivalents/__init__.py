"""Builds the commands that are equivalent to the console's actions. Pages show the commands for
reads, and the audit log shows the commands for writes."""
