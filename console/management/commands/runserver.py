"""`manage.py runserver` with the web server of `keydeck serve`, which has WebSockets."""

from daphne.management.commands import runserver

from console.serving.server import ConsoleServer


class Command(runserver.Command):
    server_cls = ConsoleServer
