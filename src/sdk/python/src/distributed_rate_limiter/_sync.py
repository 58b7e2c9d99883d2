"""The blocking client."""

import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Self, Unpack

from ._admin import Admin
from ._admission import Admission
from ._arguments import as_checks
from ._core import Core
from ._errors import RateLimiterError
from ._fork import PerProcess
from ._key_name import KeyName
from ._operation import Operation
from ._options import Options, Urls
from ._reservation import DEFAULT_MAX_HOLD, RenewalErrorHandler, ReservationState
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


class Client:
    """A blocking client for the rate limiter.

    Create one client and share it throughout your process, because checks that are made at the same
    moment then travel in one request. The client is thread-safe, and you can create or use it
    before a fork. You can also use it in a `with` statement, which calls `close` at the end.

    Any method that contacts a node can raise these errors, in addition to those that it lists:

    - `UnavailableError` during an outage, unless `Options.on_unavailable` applies;
    - `InvalidRequestError` if, for example, the policy is unknown or the key is empty;
    - `UnauthorizedError` if the token or a certificate is rejected;
    - `ProtocolError` if an endpoint is not a rate limiter.
    """

    def __init__(self, endpoints: Urls = None, **options: Unpack[Options]) -> None:
        """Creates a client. It does not connect until its first call.

        Args:
            endpoints: The URLs of the nodes or of a load balancer, such as
                `"http://127.0.0.1:7480"`. Pass a list, or one string with commas between the URLs.
                By default, the client reads the environment variable `RATELIMIT_ENDPOINTS`, and
                ignores any entries in it that are not URLs.
            options: The settings that `Options` describes.

        Raises:
            ValueError: There are no endpoints, or an endpoint or an option is invalid.
            TypeError: An option is unknown, or `on_outcome` is an `async` function.
        """
        self._core = Core(endpoints, **options)
        self._admin = Admin(self._core.channel, self._core.denials)
        self._transport = PerProcess(SyncTransport)

    def check(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Decision:
        """Takes permits for a key, if the key's limits allow it.

        A denial is a result, not an exception, and it takes no permits.

        Args:
            policy: The name of the policy.
            key: The key, which has 1 to 256 bytes of UTF-8.
            cost: The number of permits to take. It must be 0 or more.
            limit: An `InlineLimit`, such as `"100/min"`, for a policy that is not in the policy
                file.

        Returns:
            The decision, which is true in an `if` statement if the check was allowed.

        Raises:
            InvalidRequestError: The cost is higher than one of the limits (`cost-above-limit`), or
                the key has a concurrency limit and so needs `reserve` (`reservation-required`).
        """
        return self._run(self._core.check(Check(policy, key, cost, limit)))

    def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Makes several checks together, and counts either all of them or none.

        Args:
            checks: Up to 16 checks. Each is a `Check`, or a tuple of a policy, a key and an
                optional cost.

        Returns:
            The overall decision, together with the decision on each check.
        """
        return self._run(self._core.check_all(as_checks(checks)))

    def peek(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Decision:
        """Returns the decision that `check` would make, without counting anything.

        Another caller can take the permits at any moment, so use `check` to admit a request.

        The arguments and errors are those of `check`, and `Options.on_unavailable` applies too. A
        peek never uses the denial cache, and it is always safe to repeat.
        """
        return self._run(self._core.peek(Check(policy, key, cost, limit)))

    def charge(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Charge:
        """Counts the cost of work that has already been done, even beyond the key's limit.

        A charge is never denied. If it takes the key beyond a limit, the key's checks are denied
        until enough permits are available again. A charge takes no permit from a concurrency limit.

        Args:
            policy: The name of the policy.
            key: The key, which has 1 to 256 bytes of UTF-8.
            cost: The number of permits to count. It must be 0 or more.
            limit: An `InlineLimit`, such as `"100/min"`, for a policy that is not in the policy
                file.

        Returns:
            Whether the cost was within the key's limits, and how many permits remain.

        Raises:
            UnavailableError: There is an outage. `Options.on_unavailable` does not apply. The
                client does not resend a charge that may have been counted. You can safely repeat
                the call if the error's `may_have_counted` is false.
        """
        [charge] = self.charge_all([Check(policy, key, cost, limit)])
        return charge

    def charge_all(self, checks: Iterable[CheckLike]) -> list[Charge]:
        """Makes several charges in one request. See `charge`.

        The charges are independent of each other, so an outage can leave only some of them counted.
        The error's `may_have_counted` is then true.

        Args:
            checks: Up to 16 checks. Each is a `Check`, or a tuple of a policy, a key and an
                optional cost.

        Returns:
            The result of each charge, in the order of `checks`.
        """
        return self._run(self._core.charge_all(as_checks(checks)))

    def wait(
        self, policy: str, key: str, *, max_wait: float, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Waits until a key has enough permits, and then takes them.

        The call joins a queue that all clients of the cluster share, in which the call that has
        waited longest goes first. A plain `check` does not join the queue, and so it can take
        permits ahead of the waiting calls. Any number of threads can wait at once.

        During an outage, the call keeps trying. `Options.on_unavailable` applies only after
        `max_wait` has passed.

        Args:
            policy: The name of the policy.
            key: The key, which has 1 to 256 bytes of UTF-8.
            max_wait: How many seconds to wait at most. A value above one day counts as one day. The
                call can take `Options.timeout` in addition to this time.
            cost: The number of permits to take. It must be 0 or more.
            limit: An `InlineLimit`, such as `"100/min"`, for a policy that is not in the policy
                file.

        Returns:
            The decision, which is always an allowed one.

        Raises:
            RateLimitExceededError: The permits did not become available within `max_wait`. The
                error is raised early if the node can already tell that they will not.
        """
        return self._run(self._core.wait(Check(policy, key, cost, limit), max_wait))

    def wait_all(self, checks: Iterable[CheckLike], *, max_wait: float) -> AtomicDecision:
        """Waits until several checks can all be allowed at the same moment, and counts them.

        The call holds no permits while it waits. In other respects it works like `wait`.

        Args:
            checks: Up to 16 checks. Each is a `Check`, or a tuple of a policy, a key and an
                optional cost.
            max_wait: How many seconds to wait at most. A value above one day counts as one day.

        Returns:
            The overall decision, which is always an allowed one.

        Raises:
            RateLimitExceededError: The permits did not become available within `max_wait`, or the
                node can already tell that they will not.
        """
        return self._run(self._core.wait_all(as_checks(checks), max_wait))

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
    ) -> Reservation:
        """Takes permits for an estimated cost, which you correct when you know the real cost.

        The client renews the reservation until you close or detach it. A `with` statement closes it
        however your work ends. An open reservation also holds one permit of each of the key's
        concurrency limits.

        If this call times out or is interrupted, a node may already have granted the reservation.
        The client then cancels it in the background, unless you have passed an `id`.

        Args:
            policy: The name of the policy.
            key: The key, which has 1 to 256 bytes of UTF-8.
            cost: The estimated number of permits. It must be 0 or more.
            limit: An `InlineLimit`, such as `"100/min"`, for a policy that is not in the policy
                file.
            max_wait: How many seconds to wait for the permits, in the same way as `wait`. `ttl` and
                `max_hold` start when the wait has ended. By default, the call does not wait.
            ttl: The time to live, which is how many seconds the reservation stays open unless it is
                renewed. It can be from 1 ms up to the policy's `max_ttl`, which is at most one day.
                The default is a minute, or `max_ttl` if that is shorter. If the reservation
                expires, its estimate stays counted.
            max_hold: After how many seconds the client stops renewing the reservation, and
                reports it as lost. The value must be positive.
            id: A name for the reservation, of 1 to 256 bytes, that makes it safe to repeat this
                call. While the reservation is open, a call with the same `id` and the same checks
                returns it again, and counts nothing more.
            on_renewal_error: A function that receives the `RateLimiterError` each time that the
                client fails to renew the reservation. It is called from another thread. An
                `UnknownReservationError` means that the reservation is lost, and that the work must
                stop. After any other error, the client keeps trying.

        Returns:
            The open reservation.

        Raises:
            RateLimitExceededError: The reservation was denied.
            InvalidRequestError: `ttl` is above the policy's `max_ttl` (`invalid-argument`), or the
                key already has 16,384 open reservations (`too-many-reservations`).
            ValueError: `max_hold` is not positive.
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
        ttl: float | None = None,
        max_hold: float = DEFAULT_MAX_HOLD,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> Reservation:
        """Makes one reservation for several checks, and counts either all of them or none.

        The keyword arguments have the same meaning as in `reserve`.

        Args:
            checks: Up to 16 checks. Each is a `Check`, or a tuple of a policy, a key and an
                optional cost. The costs are your estimates.

        Returns:
            The open reservation. To settle it, pass one cost for each check.

        Raises:
            RateLimitExceededError: The reservation was denied.
        """
        state = ReservationState(self._core, checks, ttl, max_hold, id, on_renewal_error, max_wait)
        self._run(state.open())
        return Reservation(self, state)

    def settle(self, token: str, *costs: int) -> None:
        """Settles a reservation that any process has detached. See `Reservation.settle`.

        Args:
            token: The result of `Reservation.detach`.
            costs: The real cost of each check, in the order in which they were reserved.

        Raises:
            UnknownReservationError: The reservation is no longer open. A repeated call raises this
                error, and changes nothing.
        """
        self._run(ReservationState.from_token(self._core, token).settle(costs))

    def cancel(self, token: str) -> None:
        """Cancels a reservation that any process has detached. See `Reservation.cancel`."""
        self._run(ReservationState.from_token(self._core, token).cancel())

    def pause(
        self,
        policy: str,
        key: KeyRef,
        duration: float | str | None,
        *,
        limit: InlineLimit = None,
        literal: bool = False,
    ) -> float:
        """Denies all checks of a key for a while, whichever client makes them.

        Call this method when the API that the key stands for has answered with a 429. Calls that
        are waiting for the key keep their places in the queue. A pause never shortens an earlier
        pause or a block.

        Without an admin token, the policy must have the setting `max_pause`, and a longer pause is
        cut to that length. If you pass `limit`, the setting `max_inline_pause` at the top of the
        policy file applies instead. With an admin token, a pause can last up to 366 days.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            duration: A number of seconds, the value of a `Retry-After` header, or a duration such
                as `"6m0s"`. `None` pauses for one second. So does a value that the client cannot
                read, and the client logs a warning about it. Zero or a date in the past does
                nothing.
            limit: The `InlineLimit` with which the key is checked, if it is checked with one.
            literal: Whether to accept a text that looks like a hash, an address range or a prefix,
                such as `"10.0.0.0/8"` or `"trial-*"`. Such a text is refused by default, because
                the call affects only the key with exactly that text.

        Returns:
            The length of this pause in seconds. It is 0 for an `unlimited` key, which is never
            paused.

        Raises:
            UnauthorizedError: The policy file does not allow clients to pause the key.
        """
        name = KeyName.of(key, literal)
        return self._run(self._admin.pause(policy, name, duration, limit))

    def usage(
        self, policy: str, key: KeyRef, *, limit: InlineLimit = None, literal: bool = False
    ) -> UsageReport:
        """Reads how much of each limit a key has used, without taking any permits.

        This method does not need an admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            limit: The `InlineLimit` with which the key is checked, if it is checked with one.
            literal: Whether to accept a text that looks like a hash, and treat it as a text.

        Returns:
            The key's usage, its tier, and its block if it has one.
        """
        name = KeyName.of(key, literal)
        return self._run(self._admin.usage(policy, name, limit))

    def reset(
        self, policy: str, key: KeyRef, *, limit: InlineLimit = None, literal: bool = False
    ) -> None:
        """Deletes a key's counts and drops its open reservations.

        The overrides and blocks that an admin has set stay in place. This method needs an admin
        token, unless you pass `limit`.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            limit: The `InlineLimit` with which the key is checked, if it is checked with one.
            literal: Whether to accept a text that looks like a hash, and treat it as a text.
        """
        name = KeyName.of(key, literal)
        self._run(self._admin.reset(policy, name, limit))

    def set_usage(
        self, policy: str, key: KeyRef, used: Sequence[int | None], *, literal: bool = False
    ) -> None:
        """Sets how many permits a key has used, for example to import counts from another system.

        This method needs an admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            used: One count for each of the key's limits, in the order in which `usage` lists them.
                `None` leaves a count unchanged. For a concurrency limit, you must pass `None`.
            literal: Whether to accept a text that looks like a hash, an address range or a prefix,
                such as `"10.0.0.0/8"` or `"trial-*"`. Such a text is refused by default, because
                the call affects only the key with exactly that text.
        """
        name = KeyName.of(key, literal)
        self._run(self._admin.set_usage(policy, name, used))

    def set_override(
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
        """Gives one key a tier, limits or a calendar of its own.

        With `expires_in`, the call changes the key's temporary override. Otherwise it changes the
        permanent one. `OverrideLayer` explains how the two combine.

        Only the fields that you pass are changed, and passing `None` removes a field. For example,
        `tier=None` returns the key to the policy's own limits, and keeps its `reset_day`. If you
        remove the last field, the override is deleted.

        This method needs an admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            limits: One limit, such as `"600/min"`, a list of up to four, or `"unlimited"`. Setting
                this field removes `tier`. The value `"blocked"` does the same as `block`.
            tier: The name of one of the policy's tiers. Setting this field removes `limits`.
            expires_in: After how many seconds the temporary override expires, with all its fields.
            reset_day: The day of the month, from 1 to 31, on which the key's monthly quotas reset.
                In a shorter month, they reset on the last day.
            timezone: The IANA time zone of the key's calendar quotas, such as `"Asia/Tokyo"`.
            clear: The names of fields to remove. This is an alternative to passing `None`.
            literal: Whether to accept a text that looks like a hash, an address range or a prefix,
                such as `"10.0.0.0/8"` or `"trial-*"`. Such a text is refused by default, because
                the call affects only the key with exactly that text.

        Returns:
            The override as it is now, and any other overrides that hide the change.

        Raises:
            InvalidRequestError: A limit is invalid (`invalid-limit`), or the override does not suit
                the policy, for example because the tier is unknown (`invalid-argument`).
        """
        changes = {"limits": limits, "tier": tier, "reset_day": reset_day, "timezone": timezone}
        name = KeyName.of(key, literal)
        operation = self._admin.set_override(policy, name, changes, expires_in, clear)
        return self._run(operation)

    def block(
        self,
        policy: str,
        key: KeyRef,
        *,
        expires_in: float | None = None,
        note: str | None = None,
        literal: bool = False,
    ) -> None:
        """Denies all checks of a key until the block expires or you call `unblock`.

        The key keeps its other overrides, which apply again afterwards. This method needs an admin
        token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            expires_in: After how many seconds the block ends. By default, it does not expire.
            note: The reason for the block, in up to 200 bytes without control characters. Only
                admins can see it.
            literal: Whether to accept a text that looks like a hash, an address range or a prefix,
                such as `"10.0.0.0/8"` or `"trial-*"`. Such a text is refused by default, because
                the call affects only the key with exactly that text.
        """
        name = KeyName.of(key, literal)
        self._run(self._admin.block(policy, name, expires_in, note))

    def unblock(self, policy: str, key: KeyRef, *, literal: bool = False) -> None:
        """Ends a key's block, and leaves its other overrides in place.

        This also ends a pause, and a block that the policy's `block_for` has started. It does not
        affect a key that the policy file lists as `blocked`. This method needs an admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            literal: Whether to accept a text that looks like a hash, and treat it as a text.
        """
        self.delete_override(policy, key, layer="block", literal=literal)

    def get_override(
        self, policy: str, key: KeyRef, *, layer: OverrideLayer | None = None, literal: bool = False
    ) -> Override | None:
        """Reads one of a key's overrides.

        This method needs a viewer or admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            layer: Which override to read. By default, this is the block if the key has one, or else
                the temporary override, or else the permanent one.
            literal: Whether to accept a text that looks like a hash, and treat it as a text.

        Returns:
            The override, or `None` if the key has no such override.
        """
        name = KeyName.of(key, literal)
        return self._run(self._admin.get_override(policy, name, layer))

    def delete_override(
        self, policy: str, key: KeyRef, *, layer: OverrideLayer, literal: bool = False
    ) -> None:
        """Deletes one of a key's overrides. It is not an error if the override does not exist.

        This method needs an admin token.

        Args:
            policy: The name of the policy.
            key: The key's text, its `KeyHash`, or its entry in a listing. See `KeyRef`.
            layer: Which override to delete.
            literal: Whether to accept a text that looks like a hash, and treat it as a text.
        """
        name = KeyName.of(key, literal)
        self._run(self._admin.delete_override(policy, name, layer))

    def list_overrides(
        self, policy: str | None = None, *, layer: OverrideLayer | None = None
    ) -> Iterator[Override]:
        """Lists the overrides of all keys.

        The client fetches the list page by page as you iterate, and `Options.timeout` applies to
        each page. This method needs a viewer or admin token.

        Args:
            policy: The policy whose overrides to list. By default, all policies are included. If
                your token is limited to certain policies, only those are.
            layer: The kind of override to list. By default, all kinds are included.

        Yields:
            Each override, in no particular order. A key with several overrides appears several
            times.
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
        """Lists the keys of a policy with their usage.

        The client fetches the list page by page as you iterate, and `Options.timeout` applies to
        each page. This method needs a viewer or admin token.

        Args:
            policy: The name of a policy that has `store_keys = true`.
            min_share: Lists only the keys that have used at least this fraction of one of their
                limits. For example, 0.8 stands for 80%.
            type: Lists only the keys that have a limit of this type, and compares only those limits
                with `min_share`.

        Yields:
            The usage of each key, in no particular order.
        """
        cursor = None
        while True:
            page, cursor = self._run(self._admin.list_usage(policy, min_share, type, cursor))
            yield from page
            if cursor is None:
                return

    def get_policies(self) -> PolicyFile:
        """Downloads the cluster's policy file.

        This method needs a viewer or admin token.

        Returns:
            The text of the file, and the `etag` that you need for `put_policies`.
        """
        return self._run(self._admin.get_policies())

    def put_policies(self, toml: str, *, etag: str) -> str:
        """Replaces the cluster's policy file.

        You can use the new policies as soon as the call returns. This method needs an admin token.

        Args:
            toml: The whole text of the new policy file.
            etag: The `PolicyFile.etag` of the version that you have edited.

        Returns:
            The `etag` of the new version.

        Raises:
            PoliciesChangedError: Somebody else has changed the policies since you read them.
            InvalidRequestError: The file is invalid (`invalid-policies`). The message lists the
                errors with their line numbers.
        """
        return self._run(self._admin.put_policies(toml, etag))

    def close(self) -> None:
        """Finishes the client's background work and closes its connections.

        First, the client ends all calls that are waiting for permits, which takes about a second.
        Those calls raise a `RateLimiterError` with the code `closed`.
        Then the client waits for the reservations that it is settling or cancelling in the
        background. Each of these two steps takes at most 10 seconds, or `Options.timeout` if that
        is longer.

        Reservations that you have left open are no longer renewed, and expire after their `ttl`.

        A later call connects again, so you can close a global client in a shutdown hook that runs
        more than once.
        """
        self._core.end_waiters().wait_until_empty(self._core.channel.background_timeout)
        self._core.cleanup.get().wait(self._core.channel.background_timeout)
        self._core.channel.close()
        self._transport.get().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _admit(self, checks: Sequence[Check], is_refundable: bool) -> Admission:
        admission = Admission(self._core, checks, is_refundable)
        self._run(admission.open())
        return admission

    def _run[T](self, operation: Operation[T]) -> T:
        return self._transport.get().run(operation)


class Reservation:
    """Permits that are counted at an estimate until you know the real cost.

    You get a reservation from `Client.reserve` or `Client.reserve_all`. Close it with `settle` or
    `cancel`. If you use it in a `with` statement and call neither, the end of the block settles it
    at the estimate.

    Until it is closed or detached, a thread renews the reservation after each third of its `ttl`.
    If no renewal has succeeded for 90% of the `ttl`, the client reports the reservation as lost.
    This gives your work time to stop before a node hands its concurrency permits to somebody else.
    The client also reports a loss after `max_hold`. In both cases, it sets `renewal_error` and
    calls `on_renewal_error`.

    If the client already knows that no endpoint is responding, `settle` and `cancel` return at
    once, and the client keeps trying in the background.
    """

    def __init__(self, client: Client, state: ReservationState) -> None:
        """Only the client creates reservations, so the reference omits this (@private)."""
        self._run = client._run
        self._state = state
        self._stopped = threading.Event()
        state.stop_ticking = self._stopped.set
        if state.is_open:
            threading.Thread(target=self._keep_alive, name="renewal-timer", daemon=True).start()

    @property
    def result(self) -> AtomicDecision:
        """The decisions that allowed the reservation."""
        return self._state.result

    @property
    def renewal_error(self) -> RateLimiterError | None:
        """The error of the latest automatic renewal, or `None` if it did not fail.

        An `UnknownReservationError` is final. It means that the reservation and its concurrency
        permits are lost. This property reads the clock, so it shows an expiry even if no renewal
        has had a chance to run.
        """
        return self._state.renewal_error

    def settle(self, *costs: int) -> None:
        """Closes the reservation, and replaces its estimates with the real costs.

        Args:
            costs: The real cost of each check, in the order in which you reserved them. A cost must
                be 0 or more, and it may be higher than its estimate.

        Raises:
            ValueError: The number of costs differs from the number of checks.
            UnknownReservationError: The reservation is no longer open.
            UnavailableError: There is an outage. The client tries again in the background.
        """
        self._run(self._state.settle(costs))

    def cancel(self) -> None:
        """Closes the reservation, and gives back the permits that it has taken.

        Raises:
            UnknownReservationError: The reservation is no longer open.
            UnavailableError: There is an outage. The client tries again in the background.
        """
        self._run(self._state.cancel())

    def detach(self) -> str:
        """Stops renewing the reservation, so that another process can close it within its `ttl`.

        Returns:
            The token for `Client.settle` or `Client.cancel`. It is empty if the reservation has
            failed open, and those methods then do nothing.
        """
        return self._state.detach()

    def renew(self) -> None:
        """Keeps the reservation open for another `ttl`, counted from now.

        The client does this by itself. Call it to confirm that you still hold the reservation.

        Raises:
            UnknownReservationError: The reservation is no longer open.
        """
        self._run(self._state.renew())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._run(self._state.leave_scope())

    def _keep_alive(self) -> None:
        state = self._state
        while not self._stopped.wait(state.time_to_tick()) and state.tick():
            renewal = state.keep_alive()
            threading.Thread(target=self._run, args=[renewal], name="renewal", daemon=True).start()
