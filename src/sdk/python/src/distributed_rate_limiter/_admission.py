"""What middleware asks of the cluster: a check that takes concurrency permits too."""

import threading
from collections.abc import Sequence
from math import inf
from time import monotonic

from ._core import Core
from ._errors import AbandonedError, RateLimiterError
from ._operation import Operation
from ._reservation import DEFAULT_MAX_HOLD, ReservationState
from ._types import Check

_REQUEST = object()


class Admission(ReservationState):
    """Decides an incoming request. The node opens a reservation if the keys need one.

    If all responses are lost, the permits are left to expire. Repeating the request to learn its
    token would count the other keys again.

    Over HTTP, only a reservation can be refunded. So a refundable request reserves all of its keys.
    """

    def __init__(self, core: Core, checks: Sequence[Check], is_refundable: bool = False) -> None:
        # There is no max_hold, because a response may be streamed for any length of time.
        super().__init__(core, checks, ttl=None, max_hold=inf, id=None, on_error=None)
        self.is_renewed = True
        """False while nobody is bound to report the request's end."""
        self._is_refundable = is_refundable
        self._is_refunded = False
        self._holders = {_REQUEST}
        # The last holder takes this for good. Nobody waits for it, because a finalizer must not.
        self._closer = threading.Lock()

    def open(self) -> Operation[None]:
        """Sets `result`, which may be a denial."""
        self._start_clock()
        if self._is_refundable:
            ask = self._ask()
        else:
            ask = self._core.ask(self._checks, self._id, self._keep_reservation)
        self.result = yield from self._core.decide("check_all", self._checks, ask)

    def keep_alive(self) -> Operation[None]:
        if self.is_renewed or self._holders != {_REQUEST}:
            yield from super().keep_alive()

    def refund(self) -> Operation[None]:
        if self._is_refunded:
            return
        self._is_refunded = True
        try:
            yield from self.cancel()
        except AbandonedError:
            raise
        except RateLimiterError as error:
            # Raising would hide the failure for which the handler refunds its request.
            self._core.reporter.get().reservation_failed("refund", error)

    def add_holder(self, holder: object) -> None:
        self._holders.add(holder)

    def leave_scope(self, holder: object = _REQUEST) -> Operation[None]:
        if self._remove_holder(holder):
            yield from super().leave_scope()

    def leave_scope_in_background(self) -> None:
        if self._remove_holder(_REQUEST):
            super().leave_scope_in_background()

    def _remove_holder(self, holder: object) -> bool:
        """Returns whether it was the last one."""
        self._holders.discard(holder)
        if holder is _REQUEST:  # The application may forget to release what it has kept.
            held_for = monotonic() - self._opened_at
            self._max_hold = min(self._max_hold, held_for + DEFAULT_MAX_HOLD)
        return not self._holders and self._closer.acquire(blocking=False)
