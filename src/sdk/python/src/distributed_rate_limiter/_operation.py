"""How the blocking client and the asyncio client share their logic.

An operation is a generator. It yields an `Attempt` and is resumed with the `Reply`, or it yields a
number of seconds to sleep, or a `Turn` to wait for. A transport does the sending and the waiting,
with blocking calls or with asyncio. So read `yield` and `yield from` as `await`.
"""

from collections.abc import Generator
from concurrent.futures import Future
from contextlib import suppress

from ._batch import Attempt
from ._errors import AbandonedError, ProtocolError
from ._http import AttemptFailed, Response


class Turn:
    """A place in a wait queue. Its operation is resumed when it is `ready`, or at the deadline."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.ready = Future[None]()


type Reply = Response | AttemptFailed | ProtocolError
type Operation[T] = Generator[Attempt | Turn | float, Reply | None, T]


def abandon(operation: Operation[object]) -> None:
    """Ends an operation whose caller was interrupted, and lets it arrange its clean-up."""
    error = AbandonedError("the caller gave up", "cancelled", may_have_counted=True)
    with suppress(AbandonedError):
        operation.throw(error)
