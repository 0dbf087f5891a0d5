"""A Kubernetes operator that runs clusters of Keydeck or etcd members (spec/operator.md).

`observer.py` reads a cluster's state, `plan.py` chooses the next step, and `reconciler.py` carries
it out. `backups.py` and `restores.py` run their work in pods (`tasks.py`).

- Progress is stored in Kubernetes. Only the duration of a lost quorum (`outage.py`) is kept in
  memory, because it counts only while one operator observes the cluster without interruption.
- The cluster's member list decides who is a member. Labels on volumes record the operator's
  actions. If the list and the labels disagree, the operator only restarts pods.
- The operator never deletes a member's data.
- Clients and peers have separate CAs. The operator signs in with a certificate for `root`.
- Members are addressed by the IPs of their pods, so the operator needs no cluster DNS.

tests/operator/test_histories.py runs the plan against a model, and tests/kubernetes_node runs the
operator on a real node.
"""
