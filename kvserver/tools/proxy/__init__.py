"""Proxies in front of a cluster: `kvserver gateway` and `kvserver grpc-proxy`."""
