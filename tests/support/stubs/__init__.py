"""The gRPC stubs that `make proto` generates. Keydeck's own client doesn't need them."""
