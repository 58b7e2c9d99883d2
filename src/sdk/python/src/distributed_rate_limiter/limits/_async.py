import time
from typing import Any

from limits.aio.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from .._async import AsyncClient
from .._errors import RateLimiterError
from ._hit import NO_RESET, POLICY, Hit, Window, log_lost_overdraft
from ._options import DEFAULT_KEY_PREFIX, client_arguments


class AsyncRateLimiterStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """The asyncio version of `RateLimiterStorage`, for `limits.aio`."""

    STORAGE_SCHEME = ["async+drl", "async+drls"]  # noqa: RUF012 (declared by the base class)
    """The URI schemes that select this storage."""

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        key_prefix: str = DEFAULT_KEY_PREFIX,
        **options: Any,
    ) -> None:
        """Creates the storage. See `RateLimiterStorage` for the arguments."""
        super().__init__(uri, wrap_exceptions)
        self.key_prefix = key_prefix
        """The prefix of all keys."""
        self.storage = AsyncClient(**client_arguments(uri, options))
        """The client that makes the checks."""

    @property
    def base_exceptions(self) -> type[Exception]:
        """The class of the errors that `wrap_exceptions` wraps."""
        return RateLimiterError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Counts `amount` permits, and returns the new count, or the limit plus one if denied."""
        hit = Hit(self.key_prefix, key, amount, fixed=True)
        return hit.fixed_count(await self._send(hit))

    async def get(self, key: str) -> int:
        """Returns the key's count, or the limit plus one if no permits are left."""
        hit = Hit(self.key_prefix, key)
        return hit.fixed_count(await self._send(hit))

    async def get_expiry(self, key: str) -> float:
        """Returns the Unix time at which more permits become available."""
        window = await self._send(Hit(self.key_prefix, key))
        return time.time() + window.resets_in

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Takes `amount` permits if the limit allows it, and returns whether it did."""
        window = await self._send(Hit(self.key_prefix, key, amount))
        return window.allowed

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Returns the Unix time at which the key's window began, and the key's count."""
        window = await self._send(Hit(self.key_prefix, key))
        started_at = time.time()
        if window.used:
            started_at -= expiry - window.resets_in
        return started_at, window.used

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Does the same as `acquire_entry`."""
        return await self.acquire_entry(key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Returns two zeros, the key's count, and the seconds until more permits are available."""
        window = await self._send(Hit(self.key_prefix, key))
        # The count is exact, so there is no previous window to weigh.
        return 0, 0.0, window.used, window.resets_in

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Does the same as `clear`."""
        await self.clear(key)

    async def clear(self, key: str) -> None:
        """Deletes the key's count."""
        check = Hit(self.key_prefix, key).check
        await self.storage.reset(check.policy, check.key, limit=check.limit)

    async def reset(self) -> int | None:
        """Raises `NotImplementedError`, because the cluster cannot reset all keys at once."""
        raise NotImplementedError(NO_RESET)

    async def check(self) -> bool:
        """Returns whether the cluster answers this storage's requests."""
        try:
            await self.storage.usage(POLICY, "health", limit="1/s")
        except RateLimiterError:
            return False
        return True

    async def _send(self, hit: Hit) -> Window:
        policy, key, cost, limit = hit.check
        try:
            decision = await self.storage.check(policy, key, cost=cost, limit=limit)
        except RateLimiterError as error:
            return hit.failed(error)

        window = hit.decided(decision)
        if window.overdraft:
            try:
                await self.storage.charge(policy, key, cost=window.overdraft, limit=limit)
            except RateLimiterError as error:
                log_lost_overdraft(error)
        return window
