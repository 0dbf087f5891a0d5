"""The logic that kvctl, the operator and the console share. It uses a cluster as a client."""
