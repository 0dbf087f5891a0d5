"""Background jobs. Each is a row in the console's database and runs in its own thread."""
