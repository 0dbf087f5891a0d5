"""Django settings of the console: safe defaults, changed by the variables of `config.py` only.

Importing this module writes nothing and starts nothing. The keys for sessions and encryption are in
files, never in the database; `serving/data_directory.py` creates these files.
"""

import asyncio
import logging
from pathlib import Path

from console.config import (
    base_path,
    cookie_name,
    database_from_url,
    flag,
    listed,
    log_level,
    networks,
    origins,
    positive_number,
    read_or_random,
    text,
)
from console.domain.accounts.group_roles import parse_roles
from kvserver import guides

PACKAGE = Path(__file__).resolve().parent
CHECKOUT = PACKAGE.parent
FILES_DIR = CHECKOUT if (CHECKOUT / "manage.py").exists() else PACKAGE
"""The directory that contains `templates` and `static`, in a checkout or in the installed
package."""
_default_data_dir = CHECKOUT / "data" if FILES_DIR == CHECKOUT else Path("data")
DATA_DIR = Path(text("KEYDECK_DATA_DIR") or _default_data_dir).resolve()
CONSOLE_DIR = DATA_DIR / "console"
SNAPSHOT_DIR = Path(text("KEYDECK_SNAPSHOT_DIR") or DATA_DIR / "snapshots").resolve()

CLUSTER_ID = text("KEYDECK_CLUSTER_ID")
FORMER_ENDPOINTS = text("KEYDECK_FORMER_ENDPOINTS").replace(",", " ").split()
CONSOLE_ADDRESS = text("KEYDECK_CONSOLE_ADDRESS")
BACKUP_URL = text("KEYDECK_BACKUP_URL")
MANAGED_CLUSTER = text("KEYDECK_MANAGED_CLUSTER")
CLUSTER_CERTIFICATES = text("KEYDECK_CLUSTER_CERTIFICATES")

SECRET_KEY_FILE = CONSOLE_DIR / "secret-key"
ENCRYPTION_KEY_FILE = CONSOLE_DIR / "encryption-key"
SECRET_KEY = text("KEYDECK_SECRET_KEY") or read_or_random(SECRET_KEY_FILE)

DEBUG = flag("KEYDECK_DEBUG")
HTTPS = flag("KEYDECK_HTTPS")
TRUSTED_PROXIES = networks("KEYDECK_TRUSTED_PROXIES")
ALLOWED_HOSTS = listed("KEYDECK_ALLOWED_HOSTS")
CSRF_TRUSTED_ORIGINS = origins("KEYDECK_TRUSTED_ORIGINS")
BASE_PATH = base_path("KEYDECK_BASE_PATH")

INSTALLED_APPS = [
    "console",  # first, so that its `runserver` replaces that of staticfiles
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "channels",
    "django_htmx",
]

MIDDLEWARE = [
    "console.web.middleware.SecurityHeadersMiddleware",
    "console.web.probes.ProbesMiddleware",
    "console.web.setup_errors.ProxyMiddleware",
    "console.web.middleware.CompressionMiddleware",
    "django.middleware.security.SecurityMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "console.web.middleware.StaticResponseMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django_htmx.middleware.HtmxMiddleware",
    "console.web.middleware.TimeZoneMiddleware",
    "console.web.middleware.AccessMiddleware",
    "console.web.errors.ErrorPagesMiddleware",
]

ROOT_URLCONF = "console.urls"
APPEND_SLASH = False
ASGI_APPLICATION = "console.asgi.application"

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [FILES_DIR / "templates"],
        "APP_DIRS": False,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "console.web.layout.context",
            ],
            "builtins": [
                "django.templatetags.static",
                "console.templatetags.console",
                "console.templatetags.key_rows",
                "console.templatetags.users",
            ],
        },
    }
]

DATABASES = {"default": database_from_url(text("KEYDECK_DATABASE_URL"), CONSOLE_DIR)}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"


AUTH_USER_MODEL = "console.Account"
PASSWORD_HASHERS = ["console.pages.accounts.hashing.BoundedArgon2Hasher"]
AUTH_PASSWORD_VALIDATORS = [
    {
        "NAME": "django.contrib.auth.password_validation.MinimumLengthValidator",
        "OPTIONS": {"min_length": 10},
    },
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
    {
        "NAME": "django.contrib.auth.password_validation.UserAttributeSimilarityValidator",
        "OPTIONS": {"user_attributes": ["username"]},
    },
]
LOGIN_URL = "login"

OIDC_ISSUER = text("KEYDECK_OIDC_ISSUER")
OIDC_CLIENT_ID = text("KEYDECK_OIDC_CLIENT_ID")
OIDC_CLIENT_SECRET = text("KEYDECK_OIDC_CLIENT_SECRET")
OIDC_SCOPE = text("KEYDECK_OIDC_SCOPE")
OIDC_GROUPS_CLAIM = text("KEYDECK_OIDC_GROUPS_CLAIM")
OIDC_NAME = text("KEYDECK_OIDC_NAME")
OIDC_ROLES = parse_roles(text("KEYDECK_OIDC_ROLES"))

# A session ends this long after sign-in.
SESSION_COOKIE_AGE = int(positive_number("KEYDECK_SESSION_HOURS") * 3600)
SESSION_COOKIE_NAME = cookie_name("session", SECRET_KEY)
SESSION_COOKIE_SAMESITE = "Lax"
SESSION_COOKIE_SECURE = HTTPS
CSRF_COOKIE_NAME = cookie_name("csrf", SECRET_KEY)
CSRF_COOKIE_HTTPONLY = True
CSRF_COOKIE_SAMESITE = "Lax"
CSRF_COOKIE_SECURE = HTTPS
CSRF_FAILURE_VIEW = "console.web.errors.csrf_failure"
MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"

SECURE_SSL_REDIRECT = HTTPS
SECURE_HSTS_SECONDS = 365 * 24 * 3600 if HTTPS else 0
# HSTS for subdomains and preloading would also affect sites that aren't the console's.
SILENCED_SYSTEM_CHECKS = ["security.W005", "security.W021"]
SECURE_REFERRER_POLICY = "same-origin"
X_FRAME_OPTIONS = "DENY"
if flag("KEYDECK_BEHIND_PROXY"):
    SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

# The limit for every request body (serving/server.py). A value may have 1.5 MiB by default, and a
# form's encoding can enlarge it. Larger files arrive in pieces (web/uploads.py).
DATA_UPLOAD_MAX_MEMORY_SIZE = 16 * 1024 * 1024

# The limit for an uploaded backup; etcd advises against databases of more than 8 GiB.
UPLOAD_BYTES_MAX = int(positive_number("KEYDECK_UPLOAD_MIB") * 1024 * 1024)

STATIC_URL = f"{BASE_PATH}/static/"
STATIC_ROOT = FILES_DIR / "staticfiles"
STATICFILES_DIRS = [FILES_DIR / "static", ("guides", guides.DIRECTORY / "img")]
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "staticfiles": {"BACKEND": "console.web.static_storage.FingerprintedStorage"},
}
WHITENOISE_USE_FINDERS = True
WHITENOISE_AUTOREFRESH = DEBUG
WHITENOISE_ALLOW_ALL_ORIGINS = False

LANGUAGE_CODE = "en"
TIME_ZONE = "UTC"
USE_TZ = True
USE_I18N = False


def _is_not_a_dropped_request(record: logging.LogRecord) -> bool:
    """Python 3.14 logs a cancellation in `asyncio.shield` as an error. That happens whenever a
    browser drops a request, because asgiref shields each synchronous call."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "{asctime} {levelname} {name}: {message}", "style": "{"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
    "filters": {
        "dropped": {"()": "django.utils.log.CallbackFilter", "callback": _is_not_a_dropped_request}
    },
    "loggers": {"asyncio": {"filters": ["dropped"]}},
    "root": {"handlers": ["stderr"], "level": log_level("KEYDECK_LOG_LEVEL")},
}
