"""`kvctl import`: its options, its files and directories, and its report."""
