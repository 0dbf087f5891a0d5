"""The files of a connection's backups: saved snapshots and the continuous backup."""
