"""Alerts, silences, recipients and the delivery log."""
