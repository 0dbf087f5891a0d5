"""Work that involves other members: lease forwarding, membership changes, corruption checks."""
