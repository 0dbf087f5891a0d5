"""The pages that list and manage leases, and that list locks and elections."""
