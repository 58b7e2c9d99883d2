"""Storages for the `limits` package, and so for slowapi and Flask-Limiter.

Importing this module registers the URI `drl://[:token@]host:port[,host:port...]`, `drls://` for
HTTPS, and `async+drl://` and `async+drls://` for `limits.aio`. A bare `drl://` takes the endpoints
from `RATELIMIT_ENDPOINTS`. The cluster needs `allow_inline_limits`.

The manual's page "Python frameworks" lists the storage options, and what differs from Redis.
"""

from ._async import AsyncRateLimiterStorage
from ._sync import RateLimiterStorage

__all__ = ["AsyncRateLimiterStorage", "RateLimiterStorage"]
