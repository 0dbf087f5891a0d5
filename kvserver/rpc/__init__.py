"""The gRPC API: the services, and the authentication and rules that all their calls pass."""
