"""The gRPC API: its services, and the authentication and checks that every call goes through."""
