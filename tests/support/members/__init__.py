"""Members and clusters for tests: real processes, in the test's process, or fakes."""
