"""The gRPC services, one file each. Snapshot and Downgrade are methods of Maintenance."""
