"""The differences that a change to many keys consists of, and the rules for prefixes."""
