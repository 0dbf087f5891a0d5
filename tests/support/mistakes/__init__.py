"""Makes operators' mistakes on three real members, and checks that none of them goes unnoticed.

A *history* is a list of steps that is drawn from a seed (`steps.py`), such as emptying a member,
restoring a snapshot, or leaving `--force-new-cluster` in place. After each step, `site.py` checks:

1. Members that follow the same leader give the same linearizable answers.
2. A watcher that uses etcd's Go client has its cluster's data, or has received an error.
3. An acknowledged write is missing only after a step that is documented to discard it, or when a
   majority lacks it because a member has lost its data.

The history also checks the other side. A member that has lost its directory next to an intact
cluster must serve again. And when the causes of all refusals have ended, every member of the newest
cluster must serve, without any deleted file, if enough of that cluster's data is left.

    python -m tests.support.mistakes --histories 200 --jobs 4
"""
