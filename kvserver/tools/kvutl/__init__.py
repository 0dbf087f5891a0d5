"""`kvutl`, the command-line tool that works on a member's data files without a server. It replaces
etcdutl, etcd-dump-db, etcd-dump-logs and bbolt (spec/tools.md §3, §4)."""
