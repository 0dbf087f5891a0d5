"""Users, roles, permissions and tokens (spec/auth.md).

Without clock, disk or network. The store only changes through the log, so all members decide alike.
Each user's permissions are derived from it and computed again when its revision changes. One
function lists what a request requires (`required_permissions`), and one place checks it
(`checker`).
"""
