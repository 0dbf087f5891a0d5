"""Rules for the console's own accounts: sign-in delays and roles from single sign-on."""
