"""The pages for signing in to the console and for managing its accounts."""
