"""The pages that list and change members, list connected clients, and guide quorum recovery."""
