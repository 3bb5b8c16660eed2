"""Django's settings. Users are in SQLite; sessions, the cache and orders are in Corelane."""

import os
from pathlib import Path

STATE = Path(os.environ["SHOP_STATE"])
REDIS_URL = os.environ["REDIS_URL"]

SECRET_KEY = (STATE / "secret-key").read_text()
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.web"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": STATE / "users.sqlite3"}}
LOGIN_URL = "/login"
LOGIN_REDIRECT_URL = "/"

# cache.clear() flushes a whole database, so the default cache shares none with sessions and orders.
# A database in REDIS_URL would override this one, and a sharded cache has only database 0.
REDIS_CACHE = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": REDIS_URL}
CACHES = {"default": {**REDIS_CACHE, "OPTIONS": {"db": 1}}, "sessions": REDIS_CACHE}
SESSION_CACHE_ALIAS = "sessions"
SESSION_ENGINE = "shop.sessions"

# Corelane terminates TLS, and sets this header.
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
SESSION_COOKIE_SECURE = True
CSRF_COOKIE_SECURE = True

# Without DEBUG, Django would only send exceptions by mail.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "ERROR"},
}
