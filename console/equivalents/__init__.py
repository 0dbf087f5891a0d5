"""Builds equivalent commands: of reads for the pages, and of writes for the audit log."""
