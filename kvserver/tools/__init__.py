"""Programs other than the server: kvctl, kvutl, the operator, the proxies and the compiler."""
