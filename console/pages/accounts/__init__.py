"""Sign-in and the administration of the console's accounts."""
