"""Plans for changes to many keys, and the jobs that compute and write them."""
