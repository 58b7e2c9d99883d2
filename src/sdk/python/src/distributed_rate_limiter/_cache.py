from collections import OrderedDict
from contextlib import suppress
from dataclasses import replace
from time import monotonic

from ._types import AtomicDecision, Decision

MAX_AGE = 1.0
"""Bounds how long a reset, a refund or an override by another client goes unnoticed."""


class DenialCache:
    """Remembers denials by request body, and so by policies, keys, limits and costs.

    It uses only atomic dictionary operations: a lock could be held during a fork.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._entries: OrderedDict[bytes, tuple[float, float, AtomicDecision]] = OrderedDict()
        self._cleared_at = 0.0

    def get(self, request: bytes) -> AtomicDecision | None:
        entry = self._entries.get(request)
        if entry is None:
            return None
        sent_at, received_at, result = entry
        now = monotonic()
        if sent_at <= self._cleared_at or now - sent_at >= min(result.retry_after, MAX_AGE):
            self._entries.pop(request, None)
            return None
        age = now - received_at  # So that a caller who waits for the retry time is not early.
        decisions = tuple(
            replace(
                decision,
                source="cached" if decision.has_counts else decision.source,
                retry_after=max(0, decision.retry_after - age),
                reset_after=max(0, decision.reset_after - age),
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


def _is_cacheable(decision: Decision) -> bool:
    # A concurrency limit has no window: any holder may release its permit at any moment.
    return decision.allowed or (decision.has_counts and decision.window > 0)
