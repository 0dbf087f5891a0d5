"""The specification as simple code, with which results are compared."""
