"""Connects raft to the network: incoming and outgoing messages, and the timers of a leader."""
