"""The console for `daphne console.asgi:application` and `manage.py runserver`.

Importing this module prepares the database and starts the background tasks, as `keydeck serve`
does. daphne doesn't send ASGI's lifespan events, and backups must not wait for a first request."""

import atexit
import os

import django
from django.conf import settings

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "console.settings")
django.setup(set_prefix=False)

from console.serving.application import create_application  # noqa: E402
from console.serving.console import BackgroundTasks, prepare  # noqa: E402
from console.serving.data_directory import create_files  # noqa: E402

os.umask(0o077)
create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
prepare()
application = create_application()

tasks = BackgroundTasks()
tasks.start()
atexit.register(tasks.stop)
