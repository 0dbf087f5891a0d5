"""The differential run: sends unusual and malformed requests to a mixed etcd and Keydeck cluster.

The cluster uses TLS and authentication. Requests of several users go to both kinds of member, and
at every comparison all members must be running and have the same keys, hash, leases, alarms, users,
roles, auth revision and members. `make differential` runs new seeds.

A seed decides the requests; the timing of the members may still differ between two runs.
"""
