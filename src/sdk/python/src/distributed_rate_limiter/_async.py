"""The asyncio client."""

import asyncio
import threading
import weakref
from collections.abc import AsyncIterator, Generator, Iterable, Sequence
from typing import Any, Self, Unpack

from ._admin import Admin
from ._admission import Admission
from ._arguments import as_checks
from ._async_transport import AsyncTransport
from ._core import Core
from ._errors import RateLimiterError
from ._key_name import KeyName
from ._operation import Operation
from ._options import Options, Urls
from ._reservation import DEFAULT_MAX_HOLD, RenewalErrorHandler, ReservationState
from ._types import (
    KEEP,
    AtomicDecision,
    Charge,
    Check,
    CheckLike,
    Decision,
    InlineLimit,
    Keep,
    KeyRef,
    KeyUsage,
    LimitType,
    Override,
    OverrideChange,
    OverrideField,
    OverrideLayer,
    PolicyFile,
    UsageReport,
)


class AsyncClient:
    """A client for asyncio, with the same methods, arguments and errors as `Client`.

    You can create the client before the event loop starts, and share it between the event loops of
    several threads. You can also use it in an `async with` statement, which calls `aclose` at the
    end.

    Every call can be cancelled, either by asyncio or by an anyio cancel scope. If a check has
    already been sent when it is cancelled, it may still be counted.
    """

    def __init__(self, endpoints: Urls = None, **options: Unpack[Options]) -> None:
        """Creates a client. See `Client` for the arguments, and `Options` for the settings."""
        self._core = Core(endpoints, **options)
        self._admin = Admin(self._core.channel, self._core.denials)
        self._per_thread = threading.local()

    async def check(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Takes permits for a key, if the key's limits allow it. See `Client.check`."""
        return await self._run(self._core.check(Check(policy, key, cost, limit)))

    async def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Makes several checks, and counts either all of them or none. See `Client.check_all`."""
        return await self._run(self._core.check_all(as_checks(checks)))

    async def peek(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Returns the decision that `check` would make, and counts nothing. See `Client.peek`."""
        return await self._run(self._core.peek(Check(policy, key, cost, limit)))

    async def charge(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Charge:
        """Counts the cost of work that has already been done. See `Client.charge`.

        The charge is completed even if the calling task is cancelled.
        """
        [charge] = await self.charge_all([Check(policy, key, cost, limit)])
        return charge

    async def charge_all(self, checks: Iterable[CheckLike]) -> list[Charge]:
        """Makes several charges in one request. See `Client.charge_all`.

        The charges are completed even if the calling task is cancelled.
        """
        operation = self._core.charge_all(as_checks(checks))
        # Otherwise an end user could avoid the charge by hanging up. A failure is logged already.
        return await self._transport().run_shielded(operation, if_abandoned=lambda _: None)

    async def wait(
        self,
        policy: str,
        key: str,
        *,
        max_wait: float,
        cost: int = 1,
        limit: InlineLimit = None,
    ) -> Decision:
        """Waits until a key has enough permits, and then takes them. See `Client.wait`.

        If the calling task is cancelled, it leaves the queue.
        """
        return await self._run(self._core.wait(Check(policy, key, cost, limit), max_wait))

    async def wait_all(self, checks: Iterable[CheckLike], *, max_wait: float) -> AtomicDecision:
        """Waits until several checks can all be allowed. See `Client.wait_all`.

        If the calling task is cancelled, it leaves the queue.
        """
        return await self._run(self._core.wait_all(as_checks(checks), max_wait))

    def reserve(
        self,
        policy: str,
        key: str,
        *,
        cost: int = 1,
        limit: InlineLimit = None,
        max_wait: float | None = None,
        ttl: float | None = None,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> PendingReservation:
        """Takes permits for an estimated cost. See `Client.reserve`.

        If the calling task is cancelled while it is making the reservation, the client cancels the
        reservation in the background, unless you have passed an `id`. `on_renewal_error` is called
        in the event loop, and must be a plain function that does not block.

        Returns:
            An object that makes the reservation when you use it with `async with` or `await`.
        """
        checks = [Check(policy, key, cost, limit)]
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        return PendingReservation(self, state)

    def reserve_all(
        self,
        checks: Iterable[CheckLike],
        *,
        max_wait: float | None = None,
        ttl: float | None = None,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> PendingReservation:
        """Makes one reservation for several checks. See `Client.reserve_all` and `reserve`.

        Returns:
            An object that makes the reservation when you use it with `async with` or `await`.
        """
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        return PendingReservation(self, state)

    async def settle(self, token: str, *costs: int) -> None:
        """Settles a reservation that any process has detached. See `Client.settle`."""
        state = ReservationState.from_token(self._core, token)
        await self._close_reservation(state.settle(costs))

    async def cancel(self, token: str) -> None:
        """Cancels a reservation that any process has detached. See `Client.cancel`."""
        await self._close_reservation(ReservationState.from_token(self._core, token).cancel())

    async def pause(
        self,
        policy: str,
        key: KeyRef,
        duration: float | str | None,
        *,
        limit: InlineLimit = None,
        literal: bool = False,
    ) -> float:
        """Denies all checks of a key for a while. See `Client.pause`."""
        name = KeyName.of(key, literal)
        return await self._run(self._admin.pause(policy, name, duration, limit))

    async def usage(
        self, policy: str, key: KeyRef, *, limit: InlineLimit = None, literal: bool = False
    ) -> UsageReport:
        """Reads how much of each limit a key has used. See `Client.usage`."""
        name = KeyName.of(key, literal)
        return await self._run(self._admin.usage(policy, name, limit))

    async def reset(
        self, policy: str, key: KeyRef, *, limit: InlineLimit = None, literal: bool = False
    ) -> None:
        """Deletes a key's counts and drops its open reservations. See `Client.reset`."""
        name = KeyName.of(key, literal)
        await self._run(self._admin.reset(policy, name, limit))

    async def set_usage(
        self, policy: str, key: KeyRef, used: Sequence[int | None], *, literal: bool = False
    ) -> None:
        """Sets how many permits a key has used. See `Client.set_usage`."""
        name = KeyName.of(key, literal)
        await self._run(self._admin.set_usage(policy, name, used))

    async def set_override(
        self,
        policy: str,
        key: KeyRef,
        *,
        limits: str | Sequence[str] | Keep | None = KEEP,
        tier: str | Keep | None = KEEP,
        expires_in: float | None = None,
        reset_day: int | Keep | None = KEEP,
        timezone: str | Keep | None = KEEP,
        clear: OverrideField | Sequence[OverrideField] = (),
        literal: bool = False,
    ) -> OverrideChange:
        """Gives one key a tier, limits or a calendar of its own. See `Client.set_override`."""
        changes = {"limits": limits, "tier": tier, "reset_day": reset_day, "timezone": timezone}
        name = KeyName.of(key, literal)
        operation = self._admin.set_override(policy, name, changes, expires_in, clear)
        return await self._run(operation)

    async def block(
        self,
        policy: str,
        key: KeyRef,
        *,
        expires_in: float | None = None,
        note: str | None = None,
        literal: bool = False,
    ) -> None:
        """Denies all checks of a key. See `Client.block`."""
        name = KeyName.of(key, literal)
        await self._run(self._admin.block(policy, name, expires_in, note))

    async def unblock(self, policy: str, key: KeyRef, *, literal: bool = False) -> None:
        """Ends a key's block. See `Client.unblock`."""
        await self.delete_override(policy, key, layer="block", literal=literal)

    async def get_override(
        self, policy: str, key: KeyRef, *, layer: OverrideLayer | None = None, literal: bool = False
    ) -> Override | None:
        """Reads one of a key's overrides. See `Client.get_override`."""
        name = KeyName.of(key, literal)
        return await self._run(self._admin.get_override(policy, name, layer))

    async def delete_override(
        self, policy: str, key: KeyRef, *, layer: OverrideLayer, literal: bool = False
    ) -> None:
        """Deletes one of a key's overrides. See `Client.delete_override`."""
        name = KeyName.of(key, literal)
        await self._run(self._admin.delete_override(policy, name, layer))

    async def list_overrides(
        self, policy: str | None = None, *, layer: OverrideLayer | None = None
    ) -> AsyncIterator[Override]:
        """Lists the overrides of all keys. Use `async for`, and see `Client.list_overrides`."""
        cursor = None
        while True:
            page, cursor = await self._run(self._admin.list_overrides(policy, layer, cursor))
            for override in page:
                yield override
            if cursor is None:
                return

    async def list_usage(
        self, policy: str, *, min_share: float | None = None, type: LimitType | None = None
    ) -> AsyncIterator[KeyUsage]:
        """Lists the usage of a policy's keys. Use `async for`, and see `Client.list_usage`."""
        cursor = None
        while True:
            page, cursor = await self._run(self._admin.list_usage(policy, min_share, type, cursor))
            for entry in page:
                yield entry
            if cursor is None:
                return

    async def get_policies(self) -> PolicyFile:
        """Downloads the cluster's policy file. See `Client.get_policies`."""
        return await self._run(self._admin.get_policies())

    async def put_policies(self, toml: str, *, etag: str) -> str:
        """Replaces the cluster's policy file. See `Client.put_policies`."""
        return await self._run(self._admin.put_policies(toml, etag))

    async def aclose(self) -> None:
        """Finishes the client's background work and closes its connections. See `Client.close`.

        This method also waits for the checks and reservations that are in flight. It ends the calls
        that are waiting for permits in every event loop that uses the client.
        """
        queues = self._core.end_waiters()
        if not queues.is_empty():
            await asyncio.to_thread(queues.wait_until_empty, self._core.channel.background_timeout)
        await self._transport().close()
        cleanup = self._core.cleanup.get()
        if not cleanup.is_idle():
            await asyncio.to_thread(cleanup.wait, self._core.channel.background_timeout)
        self._core.channel.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _admit(self, checks: Sequence[Check], is_refundable: bool) -> Admission:
        admission = Admission(self._core, checks, is_refundable)
        await self._open_reservation(admission)
        return admission

    async def _open_reservation(self, state: ReservationState) -> None:
        if state.is_waiter:
            # A cancellation must close the request, so that the waiter leaves the queue.
            await self._run(state.open())
        else:
            await self._transport().run_shielded(state.open(), lambda _: state.abandon())

    async def _close_reservation(self, operation: Operation[None]) -> None:
        def log_failure(error: BaseException | None) -> None:
            if isinstance(error, RateLimiterError):
                self._core.reporter.get().reservation_failed("close", error)

        await self._transport().run_shielded(operation, if_abandoned=log_failure)

    async def _run[T](self, operation: Operation[T]) -> T:
        return await self._transport().run(operation)

    def _transport(self) -> AsyncTransport:
        loop = asyncio.get_running_loop()
        transport: AsyncTransport | None = getattr(self._per_thread, "transport", None)
        if transport is None or transport.loop is not loop:
            transport = AsyncTransport(loop)
            self._per_thread.transport = transport
        return transport


class AsyncReservation:
    """The asyncio version of `Reservation`.

    You get one from `AsyncClient.reserve` or `AsyncClient.reserve_all`. The event loop in which you
    made it renews it until it is closed or detached. Work that blocks the loop also holds up the
    renewals and `on_renewal_error`, so read `renewal_error` between its steps.

    Settling, cancelling and leaving the block are completed even if the calling task is cancelled,
    so you do not need to shield them.
    """

    def __init__(self, client: AsyncClient, state: ReservationState) -> None:
        """Only the client creates reservations, so the reference omits this (@private)."""
        self._run = client._run
        self._transport = client._transport
        self._close = client._close_reservation
        self._state = state
        if state.is_open:
            self._schedule_tick()

    @property
    def result(self) -> AtomicDecision:
        """The decisions that allowed the reservation."""
        return self._state.result

    @property
    def renewal_error(self) -> RateLimiterError | None:
        """The error of the latest automatic renewal. See `Reservation.renewal_error`."""
        return self._state.renewal_error

    async def settle(self, *costs: int) -> None:
        """Closes the reservation with the real costs. See `Reservation.settle`."""
        await self._close(self._state.settle(costs))

    async def cancel(self) -> None:
        """Closes the reservation, and gives back its permits. See `Reservation.cancel`."""
        await self._close(self._state.cancel())

    def detach(self) -> str:
        """Stops renewing the reservation, and returns its token. See `Reservation.detach`."""
        return self._state.detach()

    async def renew(self) -> None:
        """Keeps the reservation open for another `ttl`. See `Reservation.renew`."""
        await self._run(self._state.renew())

    async def __aenter__(self) -> Self:
        holder = asyncio.current_task()
        assert holder is not None
        holder.add_done_callback(self._holder_finished)
        # A cancelled task's traceback would keep a generator with this block from being collected.
        self._holder = weakref.ref(holder)
        return self

    async def __aexit__(self, *_: object) -> None:
        if holder := self._holder():
            holder.remove_done_callback(self._holder_finished)
        await self._close(self._state.leave_scope())

    def _holder_finished(self, holder: asyncio.Task[Any]) -> None:
        """Called if the block outlives the task that entered it, as in a suspended generator.

        Renewal stops, unless the task ended normally and so may have handed the generator on.
        Settling here would discard the real cost, which the generator reports when it is closed.
        """
        if holder.cancelled():
            self._state.is_orphaned = True

    def _schedule_tick(self) -> None:
        timer = asyncio.get_running_loop().call_later(self._state.time_to_tick(), self._tick)
        self._state.stop_ticking = timer.cancel

    def _tick(self) -> None:
        if self._state.tick():
            self._transport().start_renewal(self._state.keep_alive())
            self._schedule_tick()


class PendingReservation:
    """A reservation that has not been requested yet, as returned by `AsyncClient.reserve`.

    Use it in an `async with` statement, which requests the `AsyncReservation` and closes it at the
    end. You can also `await` it, and close the reservation yourself. Both ways raise
    `RateLimitExceededError` if the reservation is denied.
    """

    def __init__(self, client: AsyncClient, state: ReservationState) -> None:
        """Only the client creates reservations, so the reference omits this (@private)."""
        self._client = client
        self._state = state

    def __await__(self) -> Generator[Any, None, AsyncReservation]:
        yield from self._client._open_reservation(self._state).__await__()
        return AsyncReservation(self._client, self._state)

    async def __aenter__(self) -> AsyncReservation:
        self._reservation = await self
        return await self._reservation.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self._reservation.__aexit__()
