"""Closes the asynchronous generators that a cancelled task has left suspended.

`async for` does not close its generator (see PEP 533), so the generator's `finally` clauses and
`async with` blocks would wait for the garbage collector.
"""

import asyncio
import gc
import inspect
import weakref
from collections.abc import Iterator
from contextlib import AsyncExitStack
from types import AsyncGeneratorType
from typing import Any, TypeAlias

Generators: TypeAlias = list[weakref.ref[AsyncGeneratorType[Any, Any]]]

# What `async for` and `anext` await. They have no attribute for the object that they wrap.
_WRAPPERS = ("async_generator_asend", "anext_awaitable")


async def enclosing_generators(task: asyncio.Task[Any]) -> Generators:
    """Returns the generators that the current `task` is inside of, outermost first.

    A cancellation is put off until the task's next `await`.
    """
    generators: Generators = []
    # A task shows what it awaits only while it is suspended.
    task.get_loop().call_soon(lambda: generators.extend(map(weakref.ref, _awaited_by(task))))
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError as cancellation:
        task.uncancel()
        task.cancel(*cancellation.args)
    return generators


async def close_generators(generators: Generators) -> None:
    """Closes them, outermost first, unless another task is running one."""
    alive = [generator for reference in generators if (generator := reference())]
    if any(generator.ag_running for generator in alive):
        return
    async with AsyncExitStack() as stack:
        for generator in reversed(alive):
            stack.push_async_callback(generator.aclose)


def _awaited_by(task: asyncio.Task[Any]) -> Iterator[AsyncGeneratorType[Any, Any]]:
    awaited: object = task.get_coro()
    while awaited is not None:
        if inspect.isasyncgen(awaited):
            yield awaited
            awaited = awaited.ag_await
        elif type(awaited).__name__ in _WRAPPERS:
            awaited = next(iter(gc.get_referents(awaited)), None)
        else:
            awaited = getattr(awaited, "cr_await", None)
