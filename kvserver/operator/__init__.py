"""A Kubernetes operator that runs clusters of Keydeck or etcd members (spec/operator.md)."""
