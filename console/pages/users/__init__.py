"""The pages that manage a cluster's users, roles and authentication."""
