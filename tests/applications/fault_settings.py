"""The shop's Django settings, with the URLs of `wsgi_faults` and cheap password hashes."""

from shop.settings import *  # noqa: F403

ROOT_URLCONF = "wsgi_faults"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
