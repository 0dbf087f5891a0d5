"""Programs other than the server: kvctl, kvutl, the compiler and the container's health check."""
