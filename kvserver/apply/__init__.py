"""Decodes committed log entries and applies them to the state machines.

An apply is deterministic: it depends on no clock, no random number and nothing else that differs
between members, so all of them reach the same state. There is no I/O in this package, and the time
is an argument.
"""
