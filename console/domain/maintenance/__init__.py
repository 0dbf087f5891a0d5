"""Analyzes database sizes, and checks whether it is safe to compact, defragment or disarm an
alarm."""
