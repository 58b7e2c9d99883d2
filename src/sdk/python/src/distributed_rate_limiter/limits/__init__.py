"""A replacement for Redis in the `limits` package, and so in Flask-Limiter and slowapi.

Import this module, and change the URI of your storage:

```python
import limits
import distributed_rate_limiter.limits  # registers the URI schemes

storage = limits.storage.storage_from_string("drl://127.0.0.1:7480,127.0.0.1:7481")
```

The URI can have these forms:

- `drl://node1:7480,node2:7480` connects to these nodes over HTTP.
- `drls://node1:7480` connects over HTTPS.
- `drl://:TOKEN@node1:7480` also sends an access token.
- `drl://` reads the nodes' URLs from the environment variable `RATELIMIT_ENDPOINTS`.
- `async+drl://` and `async+drls://` do the same for `limits.aio`.

The policy file must have `allow_inline_limits = true`. `RateLimiterStorage` describes the storage
options, and the manual's page "Python frameworks" lists the differences from Redis.
"""

from ._async import AsyncRateLimiterStorage
from ._sync import RateLimiterStorage

__all__ = ["RateLimiterStorage", "AsyncRateLimiterStorage"]  # noqa: RUF022 (the reference's order)
