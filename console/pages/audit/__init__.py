"""The pages that show and export the audit log."""
