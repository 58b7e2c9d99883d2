"""The blocking client."""

import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Self, Unpack

from ._admin import Admin
from ._admission import Admission
from ._core import Core
from ._errors import RateLimiterError
from ._fork import PerProcess
from ._operation import Operation, T
from ._options import Options, Urls
from ._reservation import DEFAULT_MAX_HOLD, DEFAULT_TTL, RenewalErrorHandler, ReservationState
from ._sync_transport import SyncTransport
from ._types import (
    KEEP,
    AtomicDecision,
    Charge,
    Check,
    CheckLike,
    Decision,
    InlineLimit,
    Keep,
    KeyUsage,
    LimitType,
    Override,
    OverrideChange,
    OverrideField,
    OverrideLayer,
    PolicyFile,
    UsageReport,
)


class Client:
    """A client for the nodes at `endpoints`, such as "http://127.0.0.1:7480".

    Without `endpoints`, it reads comma-separated URLs from `$RATELIMIT_ENDPOINTS`.

    It connects on first use, is thread-safe, and may be created or used before a fork. Share one
    client in a process, so that concurrent checks share requests. See `Options` for the settings.
    """

    def __init__(self, endpoints: Urls = None, **options: Unpack[Options]) -> None:
        self._core = Core(endpoints, **options)
        self._admin = Admin(self._core.channel, self._core.denials)
        self._transport = PerProcess(SyncTransport)

    def check(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Decision:
        """Counts `cost` permits for `key` if its limits allow it. A denial counts nothing."""
        return self._run(self._core.check(Check(policy, key, cost, limit)))

    def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Counts all of up to 16 checks, or none."""
        return self._run(self._core.check_all([Check(*check) for check in checks]))

    def charge(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Charge:
        """Counts a cost that is known only after the work, in full and even beyond the limit.

        It is never denied, and takes no concurrency permit. An outage raises `UnavailableError`
        whatever `on_unavailable` says. A charge that may have been counted is not resent, and its
        error has `may_have_counted`.
        """
        [charge] = self.charge_all([Check(policy, key, cost, limit)])
        return charge

    def charge_all(self, checks: Iterable[CheckLike]) -> list[Charge]:
        """Like `charge`, for up to 16 keys in one request. The results are in the same order."""
        return self._run(self._core.charge_all([Check(*check) for check in checks]))

    def wait(
        self, policy: str, key: str, *, max_wait: float, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Like `check`, but waits for its turn in the key's wait queue, which all clients share.

        It returns only if the call may go ahead. It raises `RateLimitExceededError` after
        `max_wait` seconds (a day at most), or as soon as the node knows that this is too short.
        It keeps trying during an outage, and `on_unavailable` applies only when its time is up.

        The client's `timeout` comes on top. Checks that do not wait may pass the queue. Any number
        of threads may wait: the client holds back those that a node has no room for.
        """
        return self._run(self._core.wait(Check(policy, key, cost, limit), max_wait))

    def wait_all(self, checks: Iterable[CheckLike], *, max_wait: float) -> AtomicDecision:
        """Like `wait`, until all of up to 16 checks can be counted at the same moment.

        It holds no permits while it waits.
        """
        return self._run(self._core.wait_all([Check(*check) for check in checks], max_wait))

    def reserve(
        self,
        policy: str,
        key: str,
        *,
        cost: int = 1,
        limit: InlineLimit = None,
        max_wait: float | None = None,
        ttl: float = DEFAULT_TTL,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "Reservation":
        """Counts an estimated cost, or raises `RateLimitExceededError`.

        With `max_wait`, it waits for its turn for up to that many seconds, as `wait` does. `ttl`
        and `max_hold` then start at the grant.

        The reservation stays open for `ttl` seconds after its last renewal. While it is open, a
        call with the same `id` returns it again. It holds one permit of each concurrency limit.

        Inside a `with` block, `on_renewal_error` is called from another thread for each failed
        renewal. It gets an `UnknownReservationError` if the reservation is lost, and before the
        time to live runs out. Renewal stops after `max_hold` seconds, which is reported as a loss.

        If this call times out or is interrupted, the reservation is cancelled in the background,
        unless you chose its `id`.
        """
        checks = [Check(policy, key, cost, limit)]
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        self._run(state.open())
        return Reservation(self, state)

    def reserve_all(
        self,
        checks: Iterable[CheckLike],
        *,
        max_wait: float | None = None,
        ttl: float = DEFAULT_TTL,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "Reservation":
        """Like `reserve`, for several checks that are counted all or not at all."""
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        self._run(state.open())
        return Reservation(self, state)

    def pause(
        self,
        policy: str,
        key: str,
        duration: float | str | None,
        *,
        limit: InlineLimit = None,
        literal: bool = False,
    ) -> float:
        """Denies the key to all clients for a while. Waiters keep their places.

        Call it when the API that the key stands for answers 429. `duration` is in seconds, or is
        the `Retry-After` header as it came, or a duration such as "6m0s". A header that is missing
        pauses for 1 s. So does one that is unreadable, which is logged as a warning. Zero and dates
        in the past do nothing, and a longer pause or block stays.

        Returns how long this pause lasts, which is 0 for an `unlimited` key. Without an admin
        token, it is at most the policy's `max_pause`, or `max_inline_pause` if `limit` is given.
        If that is not set, the call raises `UnauthorizedError`.

        A range or a prefix is refused as the key, unless it is `literal`.
        """
        return self._run(self._admin.pause(policy, key, duration, limit, literal))

    def usage(self, policy: str, key: str, *, limit: InlineLimit = None) -> UsageReport:
        """Returns the usage of each of the key's limits, its block and its tier. Counts nothing."""
        return self._run(self._admin.usage(policy, key, limit))

    def reset(self, policy: str, key: str, *, limit: InlineLimit = None) -> None:
        """Clears the key's counts. Needs an admin token, unless `limit` is given."""
        self._run(self._admin.reset(policy, key, limit))

    def set_usage(
        self, policy: str, key: str, used: Sequence[int | None], *, literal: bool = False
    ) -> None:
        """Replaces the usage of each of the key's limits. Needs an admin token.

        `None` leaves a limit as it is, and is required for a concurrency limit. A range or a prefix
        is refused as the key, unless it is `literal`.
        """
        self._run(self._admin.set_usage(policy, key, used, literal))

    def set_override(
        self,
        policy: str,
        key: str,
        *,
        limits: str | Sequence[str] | Keep | None = KEEP,
        tier: str | Keep | None = KEEP,
        expires_in: float | None = None,
        reset_day: int | Keep | None = KEEP,
        timezone: str | Keep | None = KEEP,
        clear: OverrideField | Sequence[OverrideField] = (),
        literal: bool = False,
    ) -> OverrideChange:
        """Changes the named fields of one layer of the key, and nothing else. Needs an admin token.

        With `expires_in`, in seconds, that is the temporary layer, and otherwise the permanent one.
        `limits="blocked"` sets the block instead. Give at least one of these:

        - `limits`, or a `tier` of the policy;
        - `reset_day`, the day from 1 to 31 on which the key's calendar-month quotas reset;
        - `timezone`, the IANA time zone of its calendar quotas, such as "Asia/Tokyo";
        - `clear`, the fields to remove, such as `["timezone"]`.

        None removes a field too, so `tier=None` downgrades the key to the policy's own limits.

        A range or a prefix, such as "10.0.0.0/8" or "trial-*", is refused unless `literal` says
        that it is one key. The result says whether a higher layer hides the change.
        """
        changes = {"limits": limits, "tier": tier, "reset_day": reset_day, "timezone": timezone}
        operation = self._admin.set_override(policy, key, changes, expires_in, clear, literal)
        return self._run(operation)

    def block(
        self,
        policy: str,
        key: str,
        *,
        expires_in: float | None = None,
        note: str | None = None,
        literal: bool = False,
    ) -> None:
        """Denies everything, on top of the key's other layers. Needs an admin token.

        The `note` tells other admins why, in up to 200 bytes without control characters. The key's
        callers never see it.
        """
        self._run(self._admin.block(policy, key, expires_in, note, literal))

    def unblock(self, policy: str, key: str) -> None:
        """Lifts only the key's block, including one set by `block_for`. Needs an admin token."""
        self.delete_override(policy, key, layer="block")

    def get_override(
        self, policy: str, key: str, *, layer: OverrideLayer | None = None
    ) -> Override | None:
        """Returns the key's top layer, or `layer`, if it has one. Needs an admin token."""
        return self._run(self._admin.get_override(policy, key, layer))

    def delete_override(self, policy: str, key: str, *, layer: OverrideLayer) -> None:
        """Lifts one layer of the key, if it has that layer. Needs an admin token."""
        self._run(self._admin.delete_override(policy, key, layer))

    def list_overrides(
        self, policy: str | None = None, *, layer: OverrideLayer | None = None
    ) -> Iterator[Override]:
        """Yields each layer of each key, in no order. Needs an admin token.

        `policy` and `layer` narrow the listing.
        """
        cursor = None
        while True:
            page, cursor = self._run(self._admin.list_overrides(policy, layer, cursor))
            yield from page
            if cursor is None:
                return

    def list_usage(
        self, policy: str, *, min_share: float | None = None, type: LimitType | None = None
    ) -> Iterator[KeyUsage]:
        """Yields the keys of a policy that has `store_keys`, in no order. Needs an admin token.

        With `min_share=0.8`, it yields those that have used at least 80 % of a limit. With `type`,
        it considers only limits of that type. The timeout applies to each page.
        """
        cursor = None
        while True:
            page, cursor = self._run(self._admin.list_usage(policy, min_share, type, cursor))
            yield from page
            if cursor is None:
                return

    def get_policies(self) -> PolicyFile:
        """Returns the policy file. Needs an admin token."""
        return self._run(self._admin.get_policies())

    def put_policies(self, toml: str, *, etag: str) -> str:
        """Replaces version `etag` of the policy file, and returns the new version's tag.

        Needs an admin token. Raises `PoliciesChangedError` if `etag` is out of date. The new
        policies can be used as soon as this returns.
        """
        return self._run(self._admin.put_policies(toml, etag))

    def close(self) -> None:
        """Waits for the clean-up of reservations, stops probing and closes the idle connections.

        First it ends the waiters, which takes about a second. They raise a `RateLimiterError` with
        the code "closed". Each of the two steps takes at most `timeout`, or 10 seconds if that is
        more. Later calls raise the same error, and reservations that are still open expire.
        """
        self._core.end_waiters().wait_until_empty(self._core.channel.background_timeout)
        self._core.cleanup.get().wait(self._core.channel.background_timeout)
        self._core.channel.close()
        self._transport.get().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _admit(self, checks: Sequence[Check]) -> Admission:
        admission = Admission(self._core, checks)
        self._run(admission.open())
        return admission

    def _run(self, operation: Operation[T]) -> T:
        return self._transport.get().run(operation)


class Reservation:
    """Permits that are counted at an estimate until the real cost is known.

    Inside a `with` block, a thread renews it. Leaving the block without `settle` or `cancel`
    settles it at the estimate. While no endpoint is responding, `settle` and `cancel` return at
    once and are attempted in the background.
    """

    def __init__(self, client: Client, state: ReservationState) -> None:
        self._run = client._run
        self._state = state
        self._left_scope = threading.Event()

    @property
    def result(self) -> AtomicDecision:
        """The decisions that allowed the reservation."""
        return self._state.result

    @property
    def renewal_error(self) -> RateLimiterError | None:
        """Why the latest automatic renewal failed, if it did.

        An `UnknownReservationError` is final: the reservation and its concurrency permits are lost.
        """
        return self._state.renewal_error

    def settle(self, *costs: int) -> None:
        """Replaces each check's estimate with its real cost, lower or higher."""
        self._run(self._state.settle(costs))

    def cancel(self) -> None:
        """Refunds the estimates."""
        self._run(self._state.cancel())

    def renew(self) -> None:
        """Restarts the time to live."""
        self._run(self._state.renew())

    def __enter__(self) -> Self:
        threading.Thread(target=self._keep_alive, name="reservation-renewal", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._left_scope.set()
        self._run(self._state.leave_scope())

    def _keep_alive(self) -> None:
        state = self._state
        while not self._left_scope.wait(state.time_to_tick()) and state.tick():
            renewal = state.keep_alive()
            threading.Thread(target=self._run, args=[renewal], name="renewal", daemon=True).start()
