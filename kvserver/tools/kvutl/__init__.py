"""The command-line tool for files: every command of etcdutl, and what etcd-dump-db, etcd-dump-logs
and bbolt do (spec/tools.md §3, §4). It never needs a server."""
