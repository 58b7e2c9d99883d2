from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import ClassVar
from weakref import WeakSet

from ._types import AtomicDecision, Check, Decision

MAX_AGE = 1.0
"""Bounds how long a reset, a refund or an override by another client goes unnoticed."""


class DenialCache:
    """Remembers denials by request body, and so by policies, keys, limits and costs.

    It uses only atomic dictionary operations: a lock could be held during a fork.
    """

    _instances: ClassVar[WeakSet[DenialCache]] = WeakSet()

    def __init__(self, size: int) -> None:
        self._size = size
        self._entries: OrderedDict[bytes, tuple[float, float, AtomicDecision]] = OrderedDict()
        self._cleared_at = 0.0
        self._invalidated_at: dict[tuple[str, str], float] = {}
        self._instances.add(self)

    def get(self, request: bytes, checks: Sequence[Check]) -> AtomicDecision | None:
        entry = self._entries.get(request)
        if entry is None:
            return None
        sent_at, received_at, result = entry
        now = monotonic()
        expired = now - sent_at >= min(result.retry_after, MAX_AGE)
        if expired or sent_at <= self._last_change(checks):
            self._entries.pop(request, None)
            return None
        age = now - received_at  # So that a caller who waits for the retry time is not early.
        decisions = tuple(
            replace(
                decision,
                source="cached" if decision.has_counts else decision.source,
                retry_after=max(0, decision.retry_after - age),
                reset_after=max(0, decision.reset_after - age),
                replenish_after=max(0, decision.replenish_after - age),
            )
            for decision in result.decisions
        )
        return AtomicDecision(False, result.retry_after - age, decisions)

    def put(self, request: bytes, result: AtomicDecision, sent_at: float) -> None:
        if result.allowed or not all(map(_is_cacheable, result.decisions)):
            return
        self._entries[request] = (sent_at, monotonic(), result)
        if len(self._entries) > self._size:
            with suppress(KeyError):
                self._entries.popitem(last=False)

    def clear(self) -> None:
        """Invalidates all denials, including those of requests that are still in flight."""
        self._cleared_at = monotonic()
        self._entries.clear()

    def invalidate(self, checks: Sequence[Check]) -> None:
        """Like `clear`, for the denials that involve the key of one of `checks`."""
        for check in checks:
            self._invalidated_at[check.policy, check.key] = monotonic()
        if len(self._invalidated_at) > self._size:
            self._invalidated_at.clear()
            self.clear()

    @classmethod
    def clear_all(cls) -> None:
        """Like `clear`, for every client in this process."""
        for cache in list(cls._instances):
            cache.clear()

    def _last_change(self, checks: Sequence[Check]) -> float:
        by_key = (self._invalidated_at.get((check.policy, check.key), 0) for check in checks)
        return max([self._cleared_at, *by_key])


def _is_cacheable(decision: Decision) -> bool:
    if decision.cause and decision.cause.reserved:
        return False
    # A concurrency limit has no window: any holder may release its permit at any moment.
    return decision.allowed or (decision.has_counts and decision.window > 0)
