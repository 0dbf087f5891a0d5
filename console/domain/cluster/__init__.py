"""A cluster's health, and the effects of membership changes."""
