"""The differential run: odd and malformed requests for a cluster of etcd and Keydeck.

The cluster uses TLS and authentication. Requests of several users go to both kinds of member, and
again and again all members must be running and have the same keys, hash, leases, alarms, users,
roles, auth revision and members. `make differential` runs new seeds.

A seed decides the requests; the timing of the members may still differ between two runs.
"""
