"""A cluster's users, roles and authentication."""
