"""Users and roles as a document, for `kvctl auth export` and `kvctl auth import`.

An import reads the file (`document.py`) and the cluster (`cluster.py`), decides what the cluster
should have (`target.py`), and puts the changes into a safe order (`plan.py`). `review.py` combines
these parts.

Other tools share `deleted_users.py`, which marks the names of deleted users, and `commands.py`,
which builds the commands that messages suggest."""
