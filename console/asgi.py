"""The console for `daphne console.asgi:application` and `manage.py runserver`.

Importing this module prepares the database and starts the background tasks. There is no better
moment: daphne doesn't send ASGI's startup event, and backups must not wait for the first request.

Unlike `keydeck serve`, daphne doesn't limit the size of a request. Run it behind a proxy that has
such a limit."""

import atexit
import os
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.db import connections

os.environ["DJANGO_SETTINGS_MODULE"] = "console.settings"
django.setup(set_prefix=False)

from console.serving.application import create_application  # noqa: E402
from console.serving.console import BackgroundTasks, prepare  # noqa: E402
from console.serving.data_directory import create_files  # noqa: E402


def _start() -> None:
    os.umask(0o077)
    create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
    prepare()
    tasks = BackgroundTasks()
    tasks.start()
    atexit.register(tasks.stop)
    connections.close_all()


# `uvicorn --reload` imports this module in its event loop, where Django allows no queries.
with ThreadPoolExecutor(max_workers=1) as executor:
    executor.submit(_start).result()
application = create_application()
