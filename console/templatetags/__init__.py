"""Template tags and filters. Only `users` needs `{% load %}`; the others are built in."""
