"""A storage for the `limits` package, and so for slowapi and Flask-Limiter.

Importing this module registers the URI `drl://[:token@]host:port[,host:port...]`, and `drls://`
for HTTPS. The storage options are those of `Client`. The cluster needs `allow_inline_limits`.
"""

import hashlib
import time
from collections import OrderedDict
from contextlib import suppress
from typing import NamedTuple, Unpack
from urllib.parse import unquote, urlsplit

from limits.limits import TIME_TYPES
from limits.storage import MovingWindowSupport, Storage

from ._codec import MAX_KEY_SIZE
from ._errors import RateLimiterError
from ._options import Options
from ._sync import Client

__all__ = ["RateLimiterStorage"]

_POLICY = "limits"
_MAX_RECENT_KEYS = 10_000
_MAX_RECENT_AGE = 1.0


class _Window(NamedTuple):
    allowed: bool
    used: int
    resets_at: float
    read_at: float


class RateLimiterStorage(Storage, MovingWindowSupport):
    """Serves the fixed-window and moving-window strategies, both with a sliding window."""

    STORAGE_SCHEME = ["drl", "drls"]  # noqa: RUF012 (declared by the base class)

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Unpack[Options]) -> None:
        super().__init__(uri, wrap_exceptions)
        parts = urlsplit(uri)
        scheme = "https" if parts.scheme == "drls" else "http"
        if parts.password:
            options.setdefault("token", unquote(parts.password))
        hosts = parts.netloc.rpartition("@")[2].split(",")
        self.client = Client([f"{scheme}://{host}" for host in hosts], **options)
        # Callers read the window two or three times after each hit, to build their headers.
        self._recent: OrderedDict[str, _Window] = OrderedDict()

    @property
    def base_exceptions(self) -> type[Exception]:
        return RateLimiterError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        limit, _ = _parse_limit(key)
        window = self._hit(key, limit, expiry, amount)
        # Denials are not counted, but the caller recognises one by a count above the limit.
        return window.used if window.allowed else limit + 1

    def get(self, key: str) -> int:
        return self._read(key, *_parse_limit(key)).used

    def get_expiry(self, key: str) -> float:
        return self._read(key, *_parse_limit(key)).resets_at

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._hit(key, limit, expiry, amount).allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        window = self._read(key, limit, expiry)
        return window.resets_at - expiry, window.used

    def check(self) -> bool:
        try:
            self.client.usage(_POLICY, "health", limit="1/s")
        except RateLimiterError:
            return False
        return True

    def clear(self, key: str) -> None:
        """Resets a key. Needs an admin token."""
        limit, expiry = _parse_limit(key)
        self.client.reset(_POLICY, _shorten(key), limit=f"{limit}/{expiry}s")
        self._recent.pop(key, None)

    def reset(self) -> int | None:
        raise NotImplementedError("the cluster cannot reset all keys at once; clear() each one")

    def _read(self, key: str, limit: int, expiry: int) -> _Window:
        window = self._recent.get(key)
        if window and time.monotonic() - window.read_at < _MAX_RECENT_AGE:
            return window
        return self._hit(key, limit, expiry, 0)

    def _hit(self, key: str, limit: int, expiry: int, cost: int) -> _Window:
        if cost > limit or limit == 0:  # Other storages deny this; a node calls it invalid.
            return _Window(False, limit, time.time() + expiry, time.monotonic())
        decision = self.client.check(_POLICY, _shorten(key), cost=cost, limit=f"{limit}/{expiry}s")
        if decision.has_counts:
            used = limit - decision.remaining
        else:
            used = 0 if decision.allowed else limit
        wait = decision.reset_after if decision.allowed else decision.retry_after
        window = _Window(decision.allowed, used, time.time() + wait, time.monotonic())
        self._recent[key] = window
        if len(self._recent) > _MAX_RECENT_KEYS:
            with suppress(KeyError):
                self._recent.popitem(last=False)
        return window


def _parse_limit(key: str) -> tuple[int, int]:
    """Returns the permits and seconds of a key, which ends like "/100/1/minute"."""
    _, permits, multiple, unit = key.rsplit("/", 3)
    return int(permits), int(multiple) * TIME_TYPES[unit].seconds


def _shorten(key: str) -> str:
    encoded = key.encode()
    return key if len(encoded) <= MAX_KEY_SIZE else hashlib.sha256(encoded).hexdigest()
