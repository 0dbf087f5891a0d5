"""Long operations: rows in the database that threads process."""
