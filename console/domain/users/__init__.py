"""A cluster's users, roles and permissions."""
