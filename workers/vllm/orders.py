"""What the connector's scheduler side tells its worker side with each step of the engine. Pure."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.params import Source
from kvferry.workers.vllm.prefixes import NOTHING, StoreOrders
from kvferry.workers.vllm.sharing import Asked

__all__ = ["NO_ORDERS", "Adapter", "Load", "Orders", "Prompt", "digest_of"]

_DIGEST_BYTES = 16


def digest_of(tokens: Sequence[int] | None) -> bytes:
    """Of a prompt's tokens; None: it has none, but embeddings.

    Each engine makes them of the same request, and may come to others: chat templates write today's date.
    """
    return blake2b(array("I", tokens or ()).tobytes(), digest_size=_DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class Adapter:
    """The LoRA adapter of a request, by this engine's ID and path. The worker adds its content to the hand-off digest."""

    id: int
    path: str


@dataclass(frozen=True, slots=True)
class Prompt:
    """This step computes the rest of a prompt that another engine will ask for.

    name: by which it will; blocks: hold all of its tokens in order, for each group of layers (``groups.py``); digest: of the
    tokens (:func:`digest_of`); tokens: how many they are, where another engine computes more of it, else 0.
    """

    request: RequestId
    name: RequestId
    blocks: tuple[tuple[BlockId, ...], ...]
    digest: bytes = b""
    tokens: int = 0
    adapter: Adapter | None = None


@dataclass(frozen=True, slots=True)
class Load:
    """A prompt that another engine computes, or its beginning, is to be brought here.

    source: who computes it; blocks: hold what that has of it, in the order of ``groups.py``; cached_tokens: in the first of them,
    which are there already; digest: of its tokens; in_step: the step that begins computes the rest of the prompt.
    """

    request: RequestId
    source: Source
    blocks: tuple[BlockId, ...]
    cached_tokens: int
    digest: bytes = b""
    in_step: bool = False
    adapter: Adapter | None = None


@dataclass(frozen=True, slots=True)
class Orders:
    """``unwanted``: requests of an earlier :class:`Prompt` that ended badly, so that nobody will ask for them.

    ``declined``: prompts of other engines that are not needed here after all; ``stored``: what the store is to do; ``asked``: of
    whom it is to be found out how much of a prompt they compute.
    """

    prompts: tuple[Prompt, ...] = ()
    loads: tuple[Load, ...] = ()
    unwanted: tuple[RequestId, ...] = ()
    declined: tuple[Source, ...] = ()
    stored: StoreOrders = NOTHING
    asked: tuple[Asked, ...] = ()


NO_ORDERS = Orders()
