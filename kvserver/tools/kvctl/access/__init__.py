"""The commands for users and roles: `auth`, `user` and `role`."""
