"""What the middleware hands to the handler of a request that it has allowed."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any, NamedTuple, Self

from ._admission import Admission
from ._operation import Operation
from ._types import AtomicDecision


class Held[Result](NamedTuple):
    """One layer's reservation, and the function with which its client runs an operation."""

    admission: Admission
    run: Callable[[Operation[None]], Result]


class _Handle[Result]:
    def __init__(
        self,
        decision: AtomicDecision | None,
        is_refundable: bool,
        own: Held[Result] | None,
    ) -> None:
        """Only the middleware creates this, so the reference omits it (@private)."""
        self._decision = decision
        self._is_refundable = is_refundable
        self._own = [own] if own else []
        self._all = self._own

    def _attach(self, request: MutableMapping[str, Any]) -> None:
        if outer := self._find(request):
            self._all = self._own + outer._all
        request[self._key()] = self

    @classmethod
    def _key(cls) -> str:
        return f"distributed_rate_limiter.{cls.__name__}"

    @classmethod
    def _find(cls, request: Mapping[str, Any]) -> Self | None:
        found: Self | None = request.get(cls._key())
        return found

    def _refundable(self) -> list[Held[Result]]:
        if not self._is_refundable:
            raise RuntimeError("the request cannot be refunded; give its limit refundable=True")
        return self._own

    def _add_holder(self) -> object:
        holder = object()
        for admission, _ in self._all:
            admission.add_holder(holder)
        return holder


class Admitted(_Handle[None]):
    """A request that the WSGI middleware or a `RateLimitThrottle` has allowed.

    If the request has passed several of them, `decision` and `refund` cover the innermost one, and
    `keep` covers all.
    """

    @classmethod
    def of(cls, environ: Mapping[str, Any]) -> Self | None:
        """Returns the object of a request, or `None` if no middleware has allowed the request.

        Args:
            environ: The WSGI environ, which is `request.environ` in Flask and `request.META` in
                Django.
        """
        return cls._find(environ)

    @property
    def decision(self) -> AtomicDecision | None:
        """The decisions on the request's rules, or `None` if no rule applied."""
        return self._decision

    def refund(self) -> None:
        """Gives back the request's cost under all of its rules, and its concurrency permits.

        Call this before the response has ended, or while you `keep` the request. Only the first
        call has an effect, and the headers still show the count from before it. If the refund
        fails, the client logs a warning.

        Raises:
            RuntimeError: The middleware does not have the option `refundable`.
        """
        for admission, run in self._refundable():
            run(admission.refund())

    def keep(self) -> Callable[[], None]:
        """Holds the request's concurrency permits for work that outlasts its response.

        Call this before the response has ended.

        Returns:
            A function that you call when the work is over. If you never do, the permits expire
            about an hour after the response.
        """
        holder = self._add_holder()

        def release() -> None:
            for admission, run in self._all:
                run(admission.leave_scope(holder))

        return release


class AsyncAdmitted(_Handle[Awaitable[None]]):
    """The asyncio version of `Admitted`, for the ASGI middleware and the FastAPI dependency."""

    @classmethod
    def of(cls, scope: Mapping[str, Any]) -> Self | None:
        """Returns the object of a request, or `None` if no middleware has allowed the request.

        Args:
            scope: The ASGI scope, which is `request.scope` in Starlette, FastAPI and Django.
        """
        return cls._find(scope)

    @property
    def decision(self) -> AtomicDecision | None:
        """The decisions on the request's rules, or `None` if no rule applied."""
        return self._decision

    async def refund(self) -> None:
        """Gives back the request's cost and its concurrency permits. See `Admitted.refund`."""
        for admission, run in self._refundable():
            await run(admission.refund())

    def keep(self) -> Callable[[], Awaitable[None]]:
        """Holds the permits until you await the function that this returns. See `Admitted.keep`."""
        holder = self._add_holder()

        async def release() -> None:
            for admission, run in self._all:
                await run(admission.leave_scope(holder))

        return release
