"""The asyncio client."""

import asyncio
import threading
import weakref
from collections.abc import AsyncIterator, Generator, Iterable, Sequence
from typing import Any, Self, Unpack

from ._admin import Admin
from ._admission import Admission
from ._async_transport import AsyncTransport
from ._core import Core
from ._errors import RateLimiterError
from ._operation import Operation, T
from ._options import Options, Urls
from ._reservation import DEFAULT_MAX_HOLD, DEFAULT_TTL, RenewalErrorHandler, ReservationState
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


class AsyncClient:
    """Like `Client`, for asyncio.

    It may be created before the event loop starts, and shared by the loops of several threads.
    Every call can be cancelled, also by an anyio cancel scope. A check that was already sent may
    still be counted, and a reservation is cancelled in the background.
    """

    def __init__(self, endpoints: Urls = None, **options: Unpack[Options]) -> None:
        self._core = Core(endpoints, **options)
        self._admin = Admin(self._core.channel, self._core.denials)
        self._per_thread = threading.local()

    async def check(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Counts `cost` permits for `key` if its limits allow it. A denial counts nothing."""
        return await self._run(self._core.check(Check(policy, key, cost, limit)))

    async def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Counts all of up to 16 checks, or none."""
        return await self._run(self._core.check_all([Check(*check) for check in checks]))

    async def charge(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Charge:
        """Like `Client.charge`. It finishes even if the calling task is cancelled."""
        [charge] = await self.charge_all([Check(policy, key, cost, limit)])
        return charge

    async def charge_all(self, checks: Iterable[CheckLike]) -> list[Charge]:
        """Like `Client.charge_all`. It finishes even if the calling task is cancelled."""
        operation = self._core.charge_all([Check(*check) for check in checks])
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
        """Like `Client.wait`. A cancelled waiter leaves the queue."""
        return await self._run(self._core.wait(Check(policy, key, cost, limit), max_wait))

    async def wait_all(self, checks: Iterable[CheckLike], *, max_wait: float) -> AtomicDecision:
        """Like `Client.wait_all`. A cancelled waiter leaves the queue."""
        return await self._run(self._core.wait_all([Check(*check) for check in checks], max_wait))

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
    ) -> "_PendingReservation":
        """Like `Client.reserve`. Use the result with `async with` or `await`."""
        checks = [Check(policy, key, cost, limit)]
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        return _PendingReservation(self, state)

    def reserve_all(
        self,
        checks: Iterable[CheckLike],
        *,
        max_wait: float | None = None,
        ttl: float = DEFAULT_TTL,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "_PendingReservation":
        """Like `reserve`, for several checks that are counted all or not at all."""
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        return _PendingReservation(self, state)

    async def pause(
        self,
        policy: str,
        key: str,
        duration: float | str | None,
        *,
        limit: InlineLimit = None,
        literal: bool = False,
    ) -> float:
        """Like `Client.pause`."""
        return await self._run(self._admin.pause(policy, key, duration, limit, literal))

    async def usage(self, policy: str, key: str, *, limit: InlineLimit = None) -> UsageReport:
        """Returns the usage of each of the key's limits, its block and its tier. Counts nothing."""
        return await self._run(self._admin.usage(policy, key, limit))

    async def reset(self, policy: str, key: str, *, limit: InlineLimit = None) -> None:
        """Clears the key's counts. Needs an admin token, unless `limit` is given."""
        await self._run(self._admin.reset(policy, key, limit))

    async def set_usage(
        self, policy: str, key: str, used: Sequence[int | None], *, literal: bool = False
    ) -> None:
        """Like `Client.set_usage`."""
        await self._run(self._admin.set_usage(policy, key, used, literal))

    async def set_override(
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
        """Like `Client.set_override`."""
        changes = {"limits": limits, "tier": tier, "reset_day": reset_day, "timezone": timezone}
        operation = self._admin.set_override(policy, key, changes, expires_in, clear, literal)
        return await self._run(operation)

    async def block(
        self,
        policy: str,
        key: str,
        *,
        expires_in: float | None = None,
        note: str | None = None,
        literal: bool = False,
    ) -> None:
        """Like `Client.block`."""
        await self._run(self._admin.block(policy, key, expires_in, note, literal))

    async def unblock(self, policy: str, key: str) -> None:
        """Lifts only the key's block, including one set by `block_for`. Needs an admin token."""
        await self.delete_override(policy, key, layer="block")

    async def get_override(
        self, policy: str, key: str, *, layer: OverrideLayer | None = None
    ) -> Override | None:
        """Returns the key's top layer, or `layer`, if it has one. Needs an admin token."""
        return await self._run(self._admin.get_override(policy, key, layer))

    async def delete_override(self, policy: str, key: str, *, layer: OverrideLayer) -> None:
        """Lifts one layer of the key, if it has that layer. Needs an admin token."""
        await self._run(self._admin.delete_override(policy, key, layer))

    async def list_overrides(
        self, policy: str | None = None, *, layer: OverrideLayer | None = None
    ) -> AsyncIterator[Override]:
        """Yields each layer of each key, in no order. Needs an admin token.

        `policy` and `layer` narrow the listing.
        """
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
        """Like `Client.list_usage`."""
        cursor = None
        while True:
            page, cursor = await self._run(self._admin.list_usage(policy, min_share, type, cursor))
            for entry in page:
                yield entry
            if cursor is None:
                return

    async def get_policies(self) -> PolicyFile:
        """Returns the policy file. Needs an admin token."""
        return await self._run(self._admin.get_policies())

    async def put_policies(self, toml: str, *, etag: str) -> str:
        """Like `Client.put_policies`."""
        return await self._run(self._admin.put_policies(toml, etag))

    async def aclose(self) -> None:
        """Waits for the batches and reservations in flight, and then acts like `Client.close`.

        It ends the waiters of all event loops.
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

    async def _admit(self, checks: Sequence[Check]) -> Admission:
        admission = Admission(self._core, checks)
        await _PendingReservation(self, admission)
        return admission

    async def _run(self, operation: Operation[T]) -> T:
        return await self._transport().run(operation)

    def _transport(self) -> AsyncTransport:
        loop = asyncio.get_running_loop()
        transport: AsyncTransport | None = getattr(self._per_thread, "transport", None)
        if transport is None or transport.loop is not loop:
            transport = AsyncTransport(loop)
            self._per_thread.transport = transport
        return transport


class AsyncReservation:
    """Like `Reservation`. Inside an `async with` block, a task renews it.

    Settling, cancelling and leaving the block finish even if the calling task is cancelled.
    """

    def __init__(self, client: AsyncClient, state: ReservationState) -> None:
        self._run = client._run
        self._transport = client._transport
        self._state = state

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

    async def settle(self, *costs: int) -> None:
        """Replaces each check's estimate with its real cost, lower or higher."""
        await self._close(self._state.settle(costs))

    async def cancel(self) -> None:
        """Refunds the estimates."""
        await self._close(self._state.cancel())

    async def renew(self) -> None:
        """Restarts the time to live."""
        await self._run(self._state.renew())

    async def __aenter__(self) -> Self:
        holder = asyncio.current_task()
        assert holder is not None
        holder.add_done_callback(self._holder_finished)
        # A cancelled task's traceback would keep a generator with this block from being collected.
        self._holder = weakref.ref(holder)
        self._renewal = asyncio.create_task(self._keep_alive())
        return self

    async def __aexit__(self, *_: object) -> None:
        if holder := self._holder():
            holder.remove_done_callback(self._holder_finished)
        self._renewal.cancel()
        await self._close(self._state.leave_scope())

    def _holder_finished(self, holder: asyncio.Task[Any]) -> None:
        """Called if the block outlives the task that entered it, as in a suspended generator.

        Renewal stops, unless the task ended normally and so may have handed the generator on.
        Settling here would discard the real cost, which the generator reports when it is closed.
        """
        if holder.cancelled():
            self._state.is_orphaned = True

    async def _close(self, operation: Operation[None]) -> None:
        def log_failure(error: BaseException | None) -> None:
            if isinstance(error, RateLimiterError):
                self._state.log_close_failure(error)

        await self._transport().run_shielded(operation, if_abandoned=log_failure)

    async def _keep_alive(self) -> None:
        async with asyncio.TaskGroup() as renewals:
            while True:
                await asyncio.sleep(self._state.time_to_tick())
                if not self._state.tick():
                    return
                renewals.create_task(self._run(self._state.keep_alive()))


class _PendingReservation:
    def __init__(self, client: AsyncClient, state: ReservationState) -> None:
        self._client = client
        self._state = state

    def __await__(self) -> Generator[Any, None, AsyncReservation]:
        state = self._state
        transport = self._client._transport()
        if state.is_waiter:
            # A cancellation must close the request, so that the waiter leaves the queue.
            opening = transport.run(state.open())
        else:
            opening = transport.run_shielded(state.open(), if_abandoned=lambda _: state.abandon())
        yield from opening.__await__()
        return AsyncReservation(self._client, state)

    async def __aenter__(self) -> AsyncReservation:
        self._reservation = await self
        return await self._reservation.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self._reservation.__aexit__()
