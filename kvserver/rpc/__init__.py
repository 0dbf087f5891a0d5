"""The gRPC API: its services, and the authentication and checks that every call goes through.

Keydeck adds two services to etcd's API:

- Changes (`services/changes.py`) reports who wrote a revision.
- Clients (`services/clients.py`) lists the connections and the most requested keys.

Both use the same port, TLS and authentication as etcd's services, and change no replicated state.
"""
