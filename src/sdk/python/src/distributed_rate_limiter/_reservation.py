"""The life of a reservation: opening, renewing and closing it."""

import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import ceil
from time import monotonic
from typing import Self, TypeAlias
from urllib.parse import quote

from ._arguments import as_checks, require_optional_function, require_seconds, require_type
from ._codec import encode_body, encode_checks, expect_no_content, parse_result, validate_cost
from ._core import Core
from ._errors import (
    AbandonedError,
    ClosedError,
    RateLimiterError,
    RateLimitExceededError,
    UnavailableError,
    UnknownReservationError,
    closed_error,
)
from ._http import JSON, Request, Response
from ._operation import Operation
from ._report import OperationName
from ._types import AtomicDecision, CheckLike

RenewalErrorHandler: TypeAlias = Callable[[RateLimiterError], object]

DEFAULT_MAX_HOLD = 3600.0
TTL_SHARE = 0.9
"""The part of a time to live that a holder relies on. The rest allows for a late timer."""


class ReservationState:
    """One reservation. Its other operations may be used once `open` has succeeded.

    Its time to live counts from before the request that the node last confirmed was sent, so the
    holder gives it up before the node does.
    """

    result: AtomicDecision

    def __init__(
        self,
        core: Core,
        checks: Iterable[CheckLike],
        ttl: float | None,
        max_hold: float,
        id: str | None,
        on_error: RenewalErrorHandler | None,
        max_wait: float | None = None,
    ) -> None:
        require_seconds("ttl", ttl, optional=True)
        require_seconds("max_hold", max_hold)
        require_type("id", id, str | None, "a str")
        require_optional_function("on_renewal_error", on_error)
        if not max_hold > 0:
            raise ValueError(f"max_hold must be a positive number of seconds, not {max_hold}")
        self._core = core
        self._checks = as_checks(checks)
        self._requested_ttl = ttl
        self._ttl = 0.0  # Known once there is a token.
        self._max_hold = max_hold
        self._max_wait = max_wait
        self._id = secrets.token_hex(16) if id is None else id  # Makes resending safe.
        # An application that chose the id may be repeating the call, and get this reservation.
        self._may_undo = id is None
        self._on_error = on_error
        self._token = ""  # Stays empty if a fallback allows the reservation.
        self._opened_at = 0.0
        self._confirmed_at = 0.0
        self._attempted_at = 0.0
        self._closed = False
        self.stop_ticking: Callable[[], object] = lambda: None  # Set by the caller of `tick`.
        self.is_orphaned = False  # Its task was cancelled without leaving the block.
        self._failure: RateLimiterError | None = None
        self._loss: UnknownReservationError | None = None
        self._is_loss_reported = False
        self._initial_close_count = 0

    @classmethod
    def from_token(cls, core: Core, token: str) -> Self:
        """Returns a detached reservation, which can only be closed. Its checks are unknown."""
        if not isinstance(token, str):
            raise TypeError(f"expected the str that detach() returned, not {type(token).__name__}")
        state = cls(core, (), ttl=None, max_hold=DEFAULT_MAX_HOLD, id=None, on_error=None)
        state._token = token
        return state

    @property
    def renewal_error(self) -> RateLimiterError | None:
        self._note_expiry()
        return self._loss or self._failure

    @property
    def is_open(self) -> bool:
        return bool(self._token) and not self._closed

    @property
    def is_waiter(self) -> bool:
        return self._max_wait is not None

    def open(self) -> Operation[None]:
        self._start_clock()
        name: OperationName = "wait" if self.is_waiter else "reserve"
        self.result = yield from self._core.decide(name, self._checks, self._ask())
        if not self.result.allowed:
            raise RateLimitExceededError(self.result)
        if self.is_waiter:
            self._opened_at = monotonic()
            yield from self._confirm_late_grant()

    def abandon(self) -> None:
        """Cancels whatever `open` has obtained for a caller that is gone."""
        if self._token and self._may_undo:
            self._close_in_background(_cancellation(self._token))

    def detach(self) -> str:
        """Ends the renewals, and leaves nothing for `leave_scope` to do."""
        self._note_expiry()
        self._closed = True
        self.stop_ticking()
        return self._token

    def settle(self, costs: Sequence[int]) -> Operation[None]:
        if self._checks and len(costs) != len(self._checks):
            raise ValueError(f"expected {len(self._checks)} costs, one for each check")
        for cost in costs:
            validate_cost("settle", cost)
        self.detach()
        return self._close(self._settlement(costs))

    def cancel(self) -> Operation[None]:
        self.detach()
        return self._close(_cancellation(self._token))

    def leave_scope(self) -> Operation[None]:
        if self._closed:
            return
        try:
            yield from self.settle([check.cost for check in self._checks])
        except AbandonedError:
            raise
        except RateLimiterError as error:
            # Raising would discard the result, or hide the exception, of the scope's body.
            self._log_close_failure(error)

    def leave_scope_in_background(self) -> None:
        """Like `leave_scope`, for a finalizer, which must not wait for the network."""
        if self.is_open:
            self._closed = True
            self._close_in_background(self._settlement([check.cost for check in self._checks]))

    def _log_close_failure(self, error: RateLimiterError) -> None:
        self._core.reporter.get().reservation_failed("close", error)

    def renew(self, *, background: bool = False) -> Operation[None]:
        if self._token:
            sent_at = monotonic()
            request = Request("POST", f"{_path(self._token)}/renew", urgent=True)
            yield from self._core.channel.call(request, expect_no_content, background=background)
            self._confirmed_at = max(self._confirmed_at, sent_at)

    def time_to_tick(self) -> float:
        """Returns the time until the next renewal or the loss, whichever is first."""
        next_renewal = self._attempted_at + self._ttl / 3
        end_of_hold = self._opened_at + self._max_hold
        return max(0, min(next_renewal, end_of_hold, self._deadline()) - monotonic())

    def tick(self) -> bool:
        """Reports a loss that is due, and returns whether to start `keep_alive` and tick again.

        The caller must not wait for `keep_alive`, which could hang beyond the deadline.
        """
        self._attempted_at = monotonic()
        self._note_expiry()
        if self._loss:
            self._report(self._loss)
        elif self.is_orphaned:
            message = "the reservation's task was cancelled; wrap its generator in aclosing()"
            self._report(UnknownReservationError(message, "reservation-expired"))
        return not (self._closed or self._is_loss_reported)

    def keep_alive(self) -> Operation[None]:
        """Renews once, and reports any failure."""
        if self._was_client_closed():
            self._report(closed_error(may_have_counted=False))
            return
        sent_at = monotonic()
        try:
            yield from self.renew(background=True)
        except AbandonedError:
            raise
        except RateLimiterError as error:
            if sent_at >= self._confirmed_at:  # Otherwise a later renewal has succeeded.
                self._report(error)
        else:
            self._failure = None

    def _was_client_closed(self) -> bool:
        return self._core.channel.times_closed > self._initial_close_count

    def _note_expiry(self) -> None:
        """Records a loss that is due, since a blocked event loop runs no `tick`."""
        if self._loss or not self.is_open:
            return
        now = monotonic()
        if now >= self._opened_at + self._max_hold:
            message = "the reservation has reached max_hold; stop its work, or raise max_hold"
        elif now >= self._deadline():
            message = "the reservation was not renewed within its time to live; stop its work"
        else:
            return
        self._loss = UnknownReservationError(message, "reservation-expired")

    def _start_clock(self) -> None:
        self._initial_close_count = self._core.channel.times_closed
        self._opened_at = monotonic()
        self._confirmed_at = self._opened_at
        self._attempted_at = self._opened_at

    def _settlement(self, costs: Sequence[int]) -> Request:
        path = f"{_path(self._token)}/settle"
        body = encode_body({"costs": costs})
        in_batch = encode_body({"reservation": self._token, "costs": costs})
        return Request(
            "POST", path, body, JSON, urgent=True, batch_size=len(costs), settlement=in_batch
        )

    def _ask(self) -> Operation[AtomicDecision]:
        fields: dict[str, object] = {"checks": encode_checks(self._checks), "id": self._id}
        if self._requested_ttl is not None:
            fields["ttl_ms"] = ceil(self._requested_ttl * 1000)
        request = Request("POST", "/v1/reservations", encode_body(fields), JSON)
        if self._max_wait is None:
            ask = self._send(request)
        else:
            ask = self._core.send_waiter(
                self._checks, request, self._max_wait, self._send, self._discard
            )
        try:
            return (yield from ask)
        except (AbandonedError, ClosedError, UnavailableError) as error:
            if error.may_have_counted and self._may_undo:
                self._core.cleanup.get().submit(self._undo(request))
            raise

    def _send(self, request: Request) -> Operation[AtomicDecision]:
        return self._core.channel.call(request, self._keep_reservation)

    def _keep_reservation(self, response: Response) -> AtomicDecision:
        result, self._token = self._parse(response)
        if self._token:
            self._ttl = self._requested_ttl or response.json["ttl_ms"] / 1000
        return result

    def _discard(self) -> Operation[None]:
        """Cancels a grant that does not end the wait.

        The next request has the same id, so a cancellation in the background could hit its grant.
        """
        token = self._token
        self._token = ""
        if not token:
            return
        try:
            yield from self._core.channel.call(_cancellation(token), expect_no_content)
        except AbandonedError:
            raise
        except UnknownReservationError:
            pass
        except RateLimiterError as error:
            self._log_close_failure(error)

    def _confirm_late_grant(self) -> Operation[None]:
        """Renews after a long wait, which gives the time to live a known start.

        A response that arrives after five minutes does not tell whether the grant is new or was
        held up on its way.
        """
        if monotonic() - self._confirmed_at < self._ttl / 3:
            return
        try:
            yield from self.renew()
        except AbandonedError:
            self.abandon()
            raise
        except RateLimiterError as error:
            self._failure = error
        self._attempted_at = self._confirmed_at

    def _parse(self, response: Response) -> tuple[AtomicDecision, str]:
        result = parse_result(response, len(self._checks))
        return result, response.json.get("reservation") or ""

    def _undo(self, request: Request) -> Operation[None]:
        """Repeats a request whose response was lost, to learn the token that cancels it."""
        if self.is_waiter:
            # As a waiter with no time left, the repeat overtakes nobody and starts no block.
            request = replace(request, wait_until=monotonic())
        _, token = yield from self._core.channel.call(request, self._parse, background=True)
        if token:
            yield from self._ensure_closed(_cancellation(token))

    def _deadline(self) -> float:
        return self._confirmed_at + self._ttl * TTL_SHARE

    def _report(self, error: RateLimiterError) -> None:
        if self._closed or self._is_loss_reported:
            return
        if isinstance(error, UnknownReservationError):
            self._loss = error
            self._is_loss_reported = True
        else:
            self._failure = error
        reporter = self._core.reporter.get()
        if not self._was_client_closed():
            reporter.reservation_failed("renew", error)
        if self._on_error:
            reporter.call_back("on_renewal_error", self._on_error, error)

    def _close(self, request: Request) -> Operation[None]:
        if not self._token:
            return
        if self._core.channel.is_down():
            self._close_in_background(request)
            return
        try:
            yield from self._core.channel.call(request, expect_no_content)
        except AbandonedError, UnavailableError:
            self._close_in_background(request)
            raise
        except UnknownReservationError as error:
            # An earlier attempt whose response was lost may have closed the reservation.
            if not error.may_have_counted:
                raise
        finally:
            self._core.denials.invalidate(self._checks)

    def _close_in_background(self, request: Request) -> None:
        self._core.cleanup.get().submit(self._ensure_closed(request))

    def _ensure_closed(self, request: Request) -> Operation[None]:
        with suppress(UnknownReservationError):
            yield from self._core.channel.call(request, expect_no_content, background=True)
        self._core.denials.invalidate(self._checks)


def _path(token: str) -> str:
    return f"/v1/reservations/{quote(token, safe='')}"


def _cancellation(token: str) -> Request:
    return Request("DELETE", _path(token), urgent=True)
