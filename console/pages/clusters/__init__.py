"""The pages that list clusters and manage the console's connections to them."""
