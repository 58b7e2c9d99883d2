"""What middleware asks of the cluster: a check that takes concurrency permits too."""

from collections.abc import Sequence
from math import inf

from ._core import Core
from ._operation import Operation
from ._reservation import ReservationState
from ._types import Check


class Admission(ReservationState):
    """Decides an incoming request. The node opens a reservation if the keys need one.

    If all responses are lost, the permits are left to expire. Repeating the request to learn its
    token would count the other keys again.
    """

    def __init__(self, core: Core, checks: Sequence[Check]) -> None:
        # There is no max_hold, because a response may be streamed for any length of time.
        super().__init__(core, checks, ttl=None, max_hold=inf, id=None, on_error=None)
        self.is_renewed = True
        """False while nobody is bound to report the request's end."""

    def open(self) -> Operation[None]:
        """Sets `result`, which may be a denial."""
        self._start_clock()
        ask = self._core.ask(self._checks, self._id, self._keep_reservation)
        self.result = yield from self._core.decide("check_all", self._checks, ask)

    def keep_alive(self) -> Operation[None]:
        if self.is_renewed:
            yield from super().keep_alive()
