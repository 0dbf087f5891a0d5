"""What the log, the alerts and `kvctl doctor` report when something fails."""
