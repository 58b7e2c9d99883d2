"""What a hit sends and what its answer means, for both storages, without I/O."""

import sys
from dataclasses import dataclass
from functools import cache
from math import ceil

from limits.errors import ConfigurationError
from limits.limits import GRANULARITIES

from .._address import grouped
from .._errors import RateLimiterError, may_fail_open
from .._hosts import clamp_permits, node_key, sliding_window
from .._report import logger
from .._types import Check, Decision

POLICY = "limits"
NO_RESET = "the cluster cannot reset all keys at once; clear() each one"


@dataclass(frozen=True)
class Window:
    """The answer to a hit."""

    allowed: bool
    used: int
    """At most the limit."""
    resets_in: float
    """The seconds until more permits are available. Always less than the window."""
    overdraft: int = 0
    """The permits to count although the hit was denied."""


class Hit:
    """A request for `amount` permits of one of the `limits` package's keys. A read asks for 0."""

    def __init__(self, prefix: str, key: str, amount: object = 0, *, fixed: bool = False) -> None:
        """`fixed` says that the strategy is "fixed-window"."""
        self.limit, self._expiry = _parse_limit(key)
        self._key = key
        self._cost = _parse_cost(amount)
        self._fixed = fixed

        # A node calls a limit of 0 or a cost above the limit invalid. Such hits only read the key.
        self._can_fit = self._cost is not None and self._cost <= self.limit
        cost = self._cost if self._cost and self._can_fit else 0
        inline_limit = sliding_window(max(self.limit, 1), self._expiry)
        # The package joins a key's parts with slashes, and one is often the caller's address.
        counted = f"{prefix}:" + "/".join(map(grouped, key.split("/")))
        self.check = Check(POLICY, node_key(counted), clamp_permits(cost), inline_limit)

    def decided(self, decision: Decision) -> Window:
        allowed = decision.allowed and self._can_fit
        if not decision.has_counts:
            return Window(allowed, 0 if allowed else self.limit, self._cap(decision.retry_after))

        used = min(decision.limit - decision.remaining, self.limit)
        overdraft = 0 if allowed else clamp_permits(self._overdraft(used))
        return Window(allowed, used, self._cap(decision.replenish_after), overdraft)

    def failed(self, error: RateLimiterError) -> Window:
        """Raises an outage, and turns any other error into a denial. The client has logged it.

        With `swallow_errors` or `in_memory_fallback`, the hosts take every exception for an outage.
        A wrong token, or a flood of new keys, would then switch the limit off.
        """
        if may_fail_open(error):
            raise error
        return Window(False, self.limit, self._cap(1))

    def fixed_count(self, window: Window) -> int:
        """Returns the count for the fixed-window strategy, which denies if it exceeds the limit.

        Redis also counts denied hits, after which even a cost of 0 is denied. We do not know
        whether a full key has had any, so we assume that it has.
        """
        is_full = window.used == self.limit
        if not window.allowed or (is_full and self._cost == 0):
            return self.limit + 1
        return window.used

    def _overdraft(self, used: int) -> int:
        if self._cost is None:
            return 0
        if _is_deduction(self._key):
            return self._cost

        # Suppose that 3 of 5 permits are used, and a hit costs 3. Redis's fixed window counts it,
        # and so denies everything until the window ends. Callers that `test`, work and then `hit`
        # rely on that. If we counted 3 too, each retry would take the permits that had just come
        # back, forever. Counting the whole limit keeps the key full for one window, during which
        # retries count nothing.
        return self.limit if self._fixed and used < self.limit else 0

    def _cap(self, seconds: float) -> float:
        # A node adds a margin to the window, which would turn a reset in 60 s into 61. A whole
        # window is too much as well: "sliding-window-counter" takes the time modulo the window.
        return min(seconds, self._expiry - 0.001)


def log_lost_overdraft(error: RateLimiterError) -> None:
    """Raising the error instead would let `swallow_errors` admit a request that was denied."""
    logger.warning("could not count a cost that exceeds its limit: %s", error)


def _parse_limit(key: str) -> tuple[int, int]:
    """Returns the permits and seconds of a key, which ends like "/100/1/minute"."""
    try:
        _, permits, multiple, unit = key.rsplit("/", 3)
        return int(permits), int(multiple) * GRANULARITIES[unit].GRANULARITY.seconds
    except KeyError, ValueError:
        message = "a key for drl:// must end with its limit; make it with RateLimitItem.key_for()"
        raise ConfigurationError(message) from None


def _parse_cost(amount: object) -> int | None:
    """Returns None unless `amount`, which may come from an end user, is a number of at least 0."""
    try:
        cost: int = int(amount) if isinstance(amount, str) else ceil(amount)  # type: ignore[call-overload]
    except OverflowError, TypeError, ValueError:
        return None
    if cost < 0:
        _log_refused_refund()
        return None
    return cost


@cache  # So that it warns only once.
def _log_refused_refund() -> None:
    """With Redis a negative cost is a refund, whose result an application is unlikely to read."""
    logger.warning(
        "rate limiter refunded nothing: a negative cost is denied;"
        " count only what should stay counted, for example with deduct_when"
    )


def _is_deduction(key: str) -> bool:
    """Whether Flask-Limiter's `deduct_when` is reporting the cost of a request that was served.

    It calls the storage just as it does for admission, so only its request context can tell.
    """
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_request_context():
        return False
    limiters = flask.current_app.extensions.get("limiter", ())
    if any(limit.breached for limiter in limiters for limit in limiter.current_limits):
        return False
    return any(
        deduction.limit.key_for(*identifiers) == key
        for limiter in limiters
        for deduction, identifiers in limiter.context.conditional_deductions.items()
    )
