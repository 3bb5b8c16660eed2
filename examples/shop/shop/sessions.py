"""Sessions in the cache that outlast an outage of the cache."""

from typing import Any

from django.conf import settings
from django.contrib.sessions.backends import cache
from django.core.cache import caches


class SessionStore(cache.SessionStore):
    def load(self) -> dict[str, Any]:
        """Raises the errors of the cache. Django treats them as a missing session, and deletes the cookie."""
        return caches[settings.SESSION_CACHE_ALIAS].get(self.cache_key) or super().load()
