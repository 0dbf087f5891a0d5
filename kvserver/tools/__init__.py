"""Programs other than the server: kvctl, kvutl, the operator and the compiler."""
