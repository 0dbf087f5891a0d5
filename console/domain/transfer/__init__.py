"""Plans for importing keys, and for rewinding keys to an earlier revision."""
