"""The Python SDK for exact, durable, cluster-wide rate limits.

A *check* asks whether a *key*, such as a user, is within the limits of a *policy*. This program
makes eleven checks under the policy `demo`, which allows ten per hour:

```python
from distributed_rate_limiter import Client

limiter = Client(["http://127.0.0.1:7480"])
for _ in range(11):
    decision = limiter.check("demo", "carol")
    if decision.allowed:
        print(f"allowed, {decision.remaining} left")
    else:
        print(f"denied, retry in {decision.retry_after:.0f} s")
```

## Where to start

- `Client` makes all requests to the limiter, and `AsyncClient` does the same with asyncio.
- `Options` describes the settings of both clients.
- `Decision` is the answer to a check.
- `RateLimiterError` is the base class of the errors.
- `Rule` tells the middleware how to limit incoming requests.

All durations are in seconds.

## Integrations

- `distributed_rate_limiter.fastapi` has a dependency for FastAPI.
- `distributed_rate_limiter.asgi` has middleware for any ASGI application.
- `distributed_rate_limiter.wsgi` has middleware for Flask, Django and other WSGI applications.
- `distributed_rate_limiter.rest_framework` has throttles for Django REST framework, and
  `distributed_rate_limiter.django` has the middleware that goes with them.
- `distributed_rate_limiter.limits` replaces Redis in Flask-Limiter, slowapi and the `limits`
  package.
- `distributed_rate_limiter.testing` starts a real node for your tests.

## Logging

The SDK logs to the logger `distributed_rate_limiter`. When calls fail, it logs the warning
`rate limiter check failed`, at most once a minute for outages and once a minute for other errors.
When they succeed again, it logs `rate limiter recovered` at the info level.
"""

from typing import TypeAlias

from . import _types
from ._address import without_port
from ._admitted import Admitted, AsyncAdmitted
from ._async import AsyncClient, AsyncReservation, PendingReservation
from ._errors import (
    InvalidRequestError,
    PoliciesChangedError,
    ProtocolError,
    RateLimiterError,
    RateLimitExceededError,
    UnauthorizedError,
    UnavailableError,
    UnknownReservationError,
)
from ._middleware import AsyncLimiter, Limiter, Rule, Verdict
from ._options import Options
from ._report import Outcome
from ._sync import Client, Reservation
from ._types import (
    AtomicDecision,
    Block,
    Charge,
    Check,
    Decision,
    DenialCause,
    Keep,
    KeyHash,
    KeyUsage,
    NamedLimit,
    Override,
    OverrideChange,
    PolicyFile,
    Usage,
    UsageReport,
)

# pdoc reads the docstring of an alias only from the module that exports it.
InlineLimit: TypeAlias = _types.InlineLimit
"""A limit that you send with a call, instead of defining a policy in the policy file.

It is a string such as `"100/min"`, or a list of up to four such strings. The `policy` of the call
is then a name that you choose, and its counts are separate from those of any policy in the file.
The policy file must have `allow_inline_limits = true`.

`None` means that the call uses a policy from the policy file.
"""

HeaderStyle: TypeAlias = _types.HeaderStyle
"""Which rate limit headers a response gets, as in a node's setting `headers`.

- `"ietf"` is `RateLimit` and `RateLimit-Policy`.
- `"x-ratelimit"` is `X-RateLimit-Limit`, `X-RateLimit-Remaining` and `X-RateLimit-Reset`. They
  describe the request's tightest limit, and the reset is in seconds from now.
- `"both"` is both sets, and `"none"` is neither.

A denial has `Retry-After` in any case. The middleware also takes `True` for `"ietf"`, and `False`
for `"none"`.
"""

KeyRef: TypeAlias = _types.KeyRef
"""Names the key of a call such as `Client.usage`, `Client.reset` or `Client.unblock`.

- A string is the key's text, and is never taken for a hash. A text that looks like a hash is
  refused, unless you pass `literal=True`.
- A `KeyHash` is the hash that is shown for a key under `secret_keys`.
- An `Override` or a `KeyUsage` from a listing names the key that it describes, whether it has the
  text or the hash. It never needs `literal`.

Naming a key by its hash needs at least a viewer token, and does not work with inline limits.
"""

LimitType: TypeAlias = _types.LimitType
"""The four types of limit.

- `"sliding_window"` is a limit such as `100/min`.
- `"token_bucket"` is a limit such as `10/s burst 50`.
- `"calendar_quota"` is a limit such as `10_000/calendar-month`.
- `"concurrency"` is a limit such as `4 concurrent`.
"""

OverrideLayer: TypeAlias = _types.OverrideLayer
"""Which of a key's three possible overrides is meant.

- `"block"` denies all checks of the key.
- `"temporary"` is an override that expires.
- `"permanent"` is an override that stays until you delete it.

A key can have all three at once. Each setting comes from the first override in this list that has
the setting, or else from the policy file. For example, a temporary limit hides a permanent tier
until it expires, but the permanent `reset_day` still applies.
"""

OverrideField: TypeAlias = _types.OverrideField
"""The name of a field that `Client.set_override` can remove."""

__all__ = [  # noqa: RUF022 (the API reference has this order)
    # Clients
    "Client",
    "AsyncClient",
    "Options",
    "Outcome",
    # Checks and charges
    "Check",
    "InlineLimit",
    "Decision",
    "AtomicDecision",
    "DenialCause",
    "NamedLimit",
    "Charge",
    # Reservations
    "Reservation",
    "AsyncReservation",
    "PendingReservation",
    # Middleware
    "Rule",
    "Verdict",
    "HeaderStyle",
    "Admitted",
    "AsyncAdmitted",
    "Limiter",
    "AsyncLimiter",
    "without_port",
    # Naming a key
    "KeyRef",
    "KeyHash",
    # Usage
    "UsageReport",
    "Usage",
    "LimitType",
    "Block",
    "KeyUsage",
    # Overrides and policies
    "Override",
    "OverrideLayer",
    "OverrideChange",
    "OverrideField",
    "Keep",
    "PolicyFile",
    # Errors
    "RateLimiterError",
    "RateLimitExceededError",
    "UnavailableError",
    "InvalidRequestError",
    "UnauthorizedError",
    "UnknownReservationError",
    "PoliciesChangedError",
    "ProtocolError",
]
