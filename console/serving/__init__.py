"""Implements `manage.py serve`, which sets up a data directory and runs the members and the console
as child processes.

`keydeck serve`, `runserver` and `asgi.py` all start through `console.py`. `application.py` limits
how many views run at once. Protection against floods of requests is left to a proxy.
"""
