"""Applies committed entries and received snapshots to the state machines."""
