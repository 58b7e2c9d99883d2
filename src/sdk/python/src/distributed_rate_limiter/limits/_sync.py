import time
from typing import Any

from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from .._errors import RateLimiterError
from .._sync import Client
from ._hit import NO_RESET, POLICY, Hit, Window, log_lost_overdraft
from ._options import DEFAULT_KEY_PREFIX, client_arguments


class RateLimiterStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """Serves all three strategies with a sliding window. Every read asks the cluster.

    Hits and reads raise `UnavailableError` in an outage. After any other failure they log it and
    deny, so that it cannot be swallowed. An unsupported option raises `ConfigurationError`.
    """

    STORAGE_SCHEME = ["drl", "drls"]  # noqa: RUF012 (declared by the base class)

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        key_prefix: str = DEFAULT_KEY_PREFIX,
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self.key_prefix = key_prefix
        self.storage = Client(**client_arguments(uri, options))
        """The client, under the name that other storages and `flask limiter config` use."""

    @property
    def base_exceptions(self) -> type[Exception]:
        return RateLimiterError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        hit = Hit(self.key_prefix, key, amount, fixed=True)
        return hit.fixed_count(self._send(hit))

    def get(self, key: str) -> int:
        hit = Hit(self.key_prefix, key)
        return hit.fixed_count(self._send(hit))

    def get_expiry(self, key: str) -> float:
        window = self._send(Hit(self.key_prefix, key))
        return time.time() + window.resets_in

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        window = self._send(Hit(self.key_prefix, key, amount))
        return window.allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        window = self._send(Hit(self.key_prefix, key))
        started_at = time.time()
        if window.used:
            started_at -= expiry - window.resets_in
        return started_at, window.used

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return self.acquire_entry(key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        window = self._send(Hit(self.key_prefix, key))
        # The count is exact, so there is no previous window to weigh.
        return 0, 0.0, window.used, window.resets_in

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self.clear(key)

    def clear(self, key: str) -> None:
        check = Hit(self.key_prefix, key).check
        self.storage.reset(check.policy, check.key, limit=check.limit)

    def reset(self) -> int | None:
        raise NotImplementedError(NO_RESET)

    def check(self) -> bool:
        try:
            self.storage.usage(POLICY, "health", limit="1/s")
        except RateLimiterError:
            return False
        return True

    def _send(self, hit: Hit) -> Window:
        policy, key, cost, limit = hit.check
        try:
            decision = self.storage.check(policy, key, cost=cost, limit=limit)
        except RateLimiterError as error:
            return hit.failed(error)

        window = hit.decided(decision)
        if window.overdraft:
            try:
                self.storage.charge(policy, key, cost=window.overdraft, limit=limit)
            except RateLimiterError as error:
                log_lost_overdraft(error)
        return window
