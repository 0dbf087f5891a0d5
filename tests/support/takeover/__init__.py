"""The takeover matrix: clusters of real etcds are replaced by Keydeck member by member, and back.

plan.py       what a seed chooses: release, history, order
clients.py    clients that log in, and writers that record what was acknowledged
run.py        carries a plan out, and checks the cluster after every step
__main__.py   `make takeover`
"""
