"""Closes an engine's output generators when their HTTP request ends.

The engines' handlers leave that to the garbage collector if the client disconnects while a response is being sent. Until then,
vLLM goes on generating, and SGLang holds the read lock on its model, which blocks a weight update and all requests after it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")


@dataclass(slots=True)
class _Reader:
    """The task that is waiting for a generator's next result, if any."""

    task: asyncio.Task[Any] | None = None


# The references are weak, so that a generator which its handler drops is still closed at once.
_Generators = WeakKeyDictionary[AsyncGenerator[Any, None], _Reader]
_GENERATORS: ContextVar[_Generators | None] = ContextVar("kvferry_generators", default=None)


@asynccontextmanager
async def closing_generators() -> AsyncIterator[None]:
    """Serve one HTTP request in this block. Leaving it ends the generators of :func:`bind_to_request`."""
    generators = _Generators()
    token = _GENERATORS.set(generators)
    try:
        yield
    finally:
        _GENERATORS.reset(token)
        for generator, reader in list(generators.items()):
            if reader.task is None:
                await generator.aclose()
            else:  # A running generator cannot be closed. vLLM reads each prompt of a batch in a task of its own.
                reader.task.cancel()


def bind_to_request(results: AsyncGenerator[T, None]) -> AsyncGenerator[T, None]:
    """Return a generator of ``results`` that ends with the calling task's HTTP request, if it has one."""
    generators = _GENERATORS.get()
    if generators is None:
        return results
    reader = _Reader()
    bound = _read(results, reader)
    generators[bound] = reader
    return bound


async def _read(results: AsyncGenerator[T, None], reader: _Reader) -> AsyncGenerator[T, None]:
    async with aclosing(results):
        while True:
            reader.task = asyncio.current_task()
            try:
                result = await anext(results)
            except StopAsyncIteration:
                return
            finally:
                reader.task = None
            yield result
