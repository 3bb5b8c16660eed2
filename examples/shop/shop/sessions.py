"""Sessions in the cache that outlast an outage of the cache."""

from typing import Any

from django.conf import settings
from django.contrib.sessions.backends import cache
from django.core.cache import caches


class SessionStore(cache.SessionStore):
    def load(self) -> dict[str, Any]:
        """Unlike Django's `load`, raises cache errors instead of ending the session."""
        # Django's `load` discards an unknown session key.
        return caches[settings.SESSION_CACHE_ALIAS].get(self.cache_key) or super().load()
