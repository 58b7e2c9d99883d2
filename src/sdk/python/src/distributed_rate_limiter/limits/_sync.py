import time
from typing import Any

from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from .._errors import RateLimiterError
from .._sync import Client
from ._hit import NO_RESET, POLICY, Hit, Window, log_lost_overdraft
from ._options import DEFAULT_KEY_PREFIX, client_arguments


class RateLimiterStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """A storage for the `limits` package that counts in the cluster.

    All three strategies of `limits` get a sliding window. You normally use the storage through one
    of those strategies. If you call its methods yourself, make each `key` with
    `RateLimitItem.key_for`. The storage reads the limit and the window from the key, and raises
    `ConfigurationError` if the key does not contain them.

    The methods that count or read raise `distributed_rate_limiter.UnavailableError` if no node
    answers in time, or if the nodes are overloaded. After any other failure, they log the error and
    report the key as over its limit. A library that is set to ignore exceptions therefore cannot
    let those requests through.
    """

    STORAGE_SCHEME = ["drl", "drls"]  # noqa: RUF012 (declared by the base class)
    """The URI schemes that select this storage."""

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        key_prefix: str = DEFAULT_KEY_PREFIX,
        **options: Any,
    ) -> None:
        """Creates the storage. `limits` calls this with your URI and your storage options.

        Args:
            uri: A URI such as `drl://node1:7480,node2:7480`. It cannot have a user name, a database
                number or a query.
            wrap_exceptions: Whether to wrap errors in the `StorageError` of `limits`.
            key_prefix: A prefix for all keys, which keeps different applications apart.
            options: Any of the `distributed_rate_limiter.Options` except `denial_cache_size`. As
                with Redis, you can also write `password` for `token`, and `socket_timeout` for
                `timeout`. These options for Redis connections are accepted and ignored:
                `client_name`, `decode_responses`, `health_check_interval`, `implementation`,
                `max_connections`, `retry`, `retry_on_error`, `retry_on_timeout`,
                `socket_connect_timeout`, `socket_keepalive` and `socket_keepalive_options`.

        Raises:
            ConfigurationError: The URI or an option is not supported.
        """
        super().__init__(uri, wrap_exceptions)
        self.key_prefix = key_prefix
        """The prefix of all keys."""
        self.storage = Client(**client_arguments(uri, options))
        """The client that makes the checks. `flask limiter config` expects it under this name."""

    @property
    def base_exceptions(self) -> type[Exception]:
        """The class of the errors that `wrap_exceptions` wraps."""
        return RateLimiterError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Counts `amount` permits, and returns the new count, or the limit plus one if denied."""
        hit = Hit(self.key_prefix, key, amount, fixed=True)
        return hit.fixed_count(self._send(hit))

    def get(self, key: str) -> int:
        """Returns the key's count, or the limit plus one if no permits are left."""
        hit = Hit(self.key_prefix, key)
        return hit.fixed_count(self._send(hit))

    def get_expiry(self, key: str) -> float:
        """Returns the Unix time at which more permits become available."""
        window = self._send(Hit(self.key_prefix, key))
        return time.time() + window.resets_in

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Takes `amount` permits if the limit allows it, and returns whether it did."""
        window = self._send(Hit(self.key_prefix, key, amount))
        return window.allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Returns the Unix time at which the key's window began, and the key's count."""
        window = self._send(Hit(self.key_prefix, key))
        started_at = time.time()
        if window.used:
            started_at -= expiry - window.resets_in
        return started_at, window.used

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Does the same as `acquire_entry`."""
        return self.acquire_entry(key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Returns two zeros, the key's count, and the seconds until more permits are available."""
        window = self._send(Hit(self.key_prefix, key))
        # The count is exact, so there is no previous window to weigh.
        return 0, 0.0, window.used, window.resets_in

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Does the same as `clear`."""
        self.clear(key)

    def clear(self, key: str) -> None:
        """Deletes the key's count."""
        check = Hit(self.key_prefix, key).check
        self.storage.reset(check.policy, check.key, limit=check.limit)

    def reset(self) -> int | None:
        """Raises `NotImplementedError`, because the cluster cannot reset all keys at once."""
        raise NotImplementedError(NO_RESET)

    def check(self) -> bool:
        """Returns whether the cluster answers this storage's requests."""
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
