import os
from collections.abc import Callable


class PerProcess[T]:
    """A value that a forked child creates again for itself.

    A child must not use its parent's connections, and has none of the threads that may have held
    locks. This compares process ids, because servers that fork in C skip Python's fork hooks.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._value = create()
        self._pid = os.getpid()

    def get(self) -> T:
        pid = os.getpid()
        if pid != self._pid:
            self._value = self._create()
            self._pid = pid  # Last, so that no other thread gets the parent's value.
        return self._value

    def take(self) -> T:
        """Returns the value, and puts a new one in its place."""
        value = self.get()
        self._value = self._create()
        return value
