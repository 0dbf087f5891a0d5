"""Authentication and authorization: users, roles, permissions and tokens (spec/auth.md).

Users and roles only change through the raft log, so all members make the same decisions.
`required_permissions` lists the permissions that a request needs, and `checker` checks them. The
package doesn't access the clock, the disk or the network itself."""
