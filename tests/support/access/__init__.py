"""Users, permissions and certificates for tests."""
