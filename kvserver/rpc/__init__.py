"""The gRPC API: its services, and the authentication and checks that every call goes through.

Keydeck adds to etcd's API: `services/changes.py` reports who wrote a revision,
`services/clients.py` lists connections, and `diagnostics/busy_keys.py` counts requests by key. They
use the same port, TLS and authentication, and change no replicated state.
"""
