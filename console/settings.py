"""Django settings of the console: safe defaults, changed by KEYDECK_* variables only.

Importing this module writes nothing and starts nothing. Secrets are in files next to the
database, never in it; `manage.py serve` creates them, and without them a process gets a
random secret that ends with it.

    KEYDECK_DATA_DIR          where everything is kept (./data)
    KEYDECK_DATABASE_URL      sqlite:///path or postgresql://... (SQLite in the data dir)
    KEYDECK_BASE_PATH         the sub-path under which a proxy serves the console, e.g. /keydeck
    KEYDECK_HTTPS             1 behind TLS: secure cookies, HSTS, redirect
    KEYDECK_BEHIND_PROXY      1 when X-Forwarded-Proto comes from a proxy that sets it itself
    KEYDECK_TRUSTED_PROXIES   addresses or networks whose X-Forwarded-For is trusted, with commas
    KEYDECK_ALLOWED_HOSTS     host names, with commas (localhost,127.0.0.1,[::1])
    KEYDECK_TRUSTED_ORIGINS   https://... origins of forms and sockets, in addition to the host
    KEYDECK_OIDC_ISSUER       the provider of a single sign-on (OpenID Connect); its address for the
                              console to come back to ends in /login/sso/end
    KEYDECK_OIDC_CLIENT_ID, KEYDECK_OIDC_CLIENT_SECRET
    KEYDECK_OIDC_ROLES        roles of its groups: platform=admin, shop=editor@CLUSTER, *=viewer
    KEYDECK_OIDC_GROUPS_CLAIM, KEYDECK_OIDC_SCOPE, KEYDECK_OIDC_NAME   (groups, "openid email
                              profile", "Single sign-on")
    KEYDECK_SESSION_HOURS     a session ends this long after sign-in (10)
    KEYDECK_SNAPSHOT_DIR      where saved snapshots go (snapshots in the data dir)
    KEYDECK_UPLOAD_MIB        the largest backup that can be sent to the snapshot browser (2048)
    KEYDECK_CLUSTER_CERTIFICATES   a directory with ca.crt, tls.crt and tls.key for the cluster of
                              `serve --endpoints`; changes are read
    KEYDECK_SECRET_KEY, KEYDECK_ENCRYPTION_KEY   instead of the files
    KEYDECK_LOG_LEVEL         (WARNING)
    KEYDECK_MEMBER_COMMAND    what `serve` starts as the member (python -m kvserver)
    KEYDECK_DEBUG             1 for development
"""

import os
from pathlib import Path

from console.config import (
    base_path,
    database_from_url,
    flag,
    listed,
    log_level,
    networks,
    origins,
    positive_number,
    read_or_random,
)
from console.domain.accounts.group_roles import parse_roles

PACKAGE = Path(__file__).resolve().parent
CHECKOUT = PACKAGE.parent
FILES_DIR = CHECKOUT if (CHECKOUT / "manage.py").exists() else PACKAGE
"""The directory that contains `templates` and `static`, in a checkout or in the installed
package."""
DATA_DIR = Path(
    os.environ.get("KEYDECK_DATA_DIR") or (CHECKOUT if FILES_DIR == CHECKOUT else Path()) / "data"
).resolve()
CONSOLE_DIR = DATA_DIR / "console"
SNAPSHOT_DIR = Path(os.environ.get("KEYDECK_SNAPSHOT_DIR", DATA_DIR / "snapshots")).resolve()

CLUSTER_CERTIFICATES = os.environ.get("KEYDECK_CLUSTER_CERTIFICATES", "")

SECRET_KEY_FILE = CONSOLE_DIR / "secret-key"
ENCRYPTION_KEY_FILE = CONSOLE_DIR / "encryption-key"
SECRET_KEY = os.environ.get("KEYDECK_SECRET_KEY") or read_or_random(SECRET_KEY_FILE)

DEBUG = flag("KEYDECK_DEBUG")
HTTPS = flag("KEYDECK_HTTPS")
TRUSTED_PROXIES = networks("KEYDECK_TRUSTED_PROXIES")
ALLOWED_HOSTS = listed("KEYDECK_ALLOWED_HOSTS", "localhost,127.0.0.1,[::1]")
CSRF_TRUSTED_ORIGINS = origins("KEYDECK_TRUSTED_ORIGINS")
BASE_PATH = base_path("KEYDECK_BASE_PATH")

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "channels",
    "django_htmx",
    "console",
]

MIDDLEWARE = [
    "console.web.middleware.SecurityHeadersMiddleware",
    "console.web.probes.ProbesMiddleware",
    "console.web.setup_errors.ProxyMiddleware",
    "console.web.middleware.CompressionMiddleware",
    "django.middleware.security.SecurityMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "console.web.middleware.StaticFilesMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django_htmx.middleware.HtmxMiddleware",
    "console.web.time_zone.TimeZoneMiddleware",
    "console.web.middleware.AccessMiddleware",
    "console.web.errors.ErrorPagesMiddleware",
]

ROOT_URLCONF = "console.urls"
APPEND_SLASH = False
ASGI_APPLICATION = "console.serving.asgi.application"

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
            "libraries": {
                "console": "console.web.template_tags",
                "users": "console.pages.users.template_tags",
                "django_htmx": "django_htmx.templatetags.django_htmx",
            },
            "builtins": [
                "django.templatetags.static",
                "console.web.template_tags",
                "console.web.key_rows",
            ],
        },
    }
]

DATABASES = {"default": database_from_url(os.environ.get("KEYDECK_DATABASE_URL"), CONSOLE_DIR)}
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

OIDC_ISSUER = os.environ.get("KEYDECK_OIDC_ISSUER", "")
OIDC_CLIENT_ID = os.environ.get("KEYDECK_OIDC_CLIENT_ID", "")
OIDC_CLIENT_SECRET = os.environ.get("KEYDECK_OIDC_CLIENT_SECRET", "")
OIDC_SCOPE = os.environ.get("KEYDECK_OIDC_SCOPE", "openid email profile")
OIDC_GROUPS_CLAIM = os.environ.get("KEYDECK_OIDC_GROUPS_CLAIM", "groups")
OIDC_NAME = os.environ.get("KEYDECK_OIDC_NAME", "Single sign-on")
OIDC_ROLES = parse_roles(os.environ.get("KEYDECK_OIDC_ROLES", ""))

# A session ends this long after sign-in.
SESSION_COOKIE_AGE = int(positive_number("KEYDECK_SESSION_HOURS", 10) * 3600)
SESSION_COOKIE_NAME = "keydeck_session"
SESSION_COOKIE_SAMESITE = "Lax"
SESSION_COOKIE_SECURE = HTTPS
CSRF_COOKIE_NAME = "keydeck_csrf"
CSRF_COOKIE_HTTPONLY = True
CSRF_COOKIE_SAMESITE = "Lax"
CSRF_COOKIE_SECURE = HTTPS
CSRF_FAILURE_VIEW = "console.web.errors.csrf_failure"
MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"

SECURE_SSL_REDIRECT = HTTPS
SECURE_HSTS_SECONDS = 31_536_000 if HTTPS else 0
SECURE_HSTS_INCLUDE_SUBDOMAINS = HTTPS
SECURE_HSTS_PRELOAD = HTTPS
SECURE_REFERRER_POLICY = "same-origin"
X_FRAME_OPTIONS = "DENY"
if flag("KEYDECK_BEHIND_PROXY"):
    SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

# A value of a key may be 1.5 MiB by default; a conflict page carries it more than once.
DATA_UPLOAD_MAX_MEMORY_SIZE = 16 * 1024 * 1024

# The limit for an uploaded backup; etcd advises against databases of more than 8 GiB.
UPLOAD_BYTES_MAX = int(positive_number("KEYDECK_UPLOAD_MIB", 2048) * 1024 * 1024)

STATIC_URL = f"{BASE_PATH}/static/"
STATICFILES_DIRS = [FILES_DIR / "static"]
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

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "{asctime} {levelname} {name}: {message}", "style": "{"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
    "root": {"handlers": ["stderr"], "level": log_level("KEYDECK_LOG_LEVEL")},
}
