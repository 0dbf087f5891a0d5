"""Jobs that measure and reduce the size of a database."""
