"""The KV cache of an engine on a GPU, and memory of the host that is like it: what crosses goes by way of that.

Daemons move what is in memory of the host. A block has the same place in both, so all that is said of who may touch the engine's
blocks, and when, is true of the host's. They are copied when a step has filled them for others, and when others have filled them
for this engine. Both wait for all that the GPU was told to do, so that no block is read or written too early.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain

import torch

from kvferry.errors import ConfigError
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.orders import Orders

__all__ = ["Mirror"]

# What is copied at once lies in the GPU's memory a second time, of which engines leave little.
_MOST_BYTES = 16 << 20


class Mirror:
    """``caches``: the engine's layers by their names, each ``[blocks, heads, tokens, content]``, views of one storage;
    ``groups``: the names of those that attend alike (``groups.py``).

    host: the same of the host's memory. Used by the engine's thread. Raises ConfigError where the host has less.
    """

    def __init__(self, caches: Mapping[str, torch.Tensor], groups: Sequence[Collection[str]], block_tokens: int) -> None:
        size = next(iter(caches.values())).untyped_storage().nbytes()
        try:
            memory = torch.empty(size, dtype=torch.uint8)
        except RuntimeError as error:
            raise ConfigError(
                f"cannot allocate {size} bytes of host memory to stage the GPU's KV cache",
                why=str(error).splitlines()[0],
                hint="Reduce --kv-cache-memory-bytes. The daemon's --pool-bytes must be at least as large.",
            ) from error
        self.host = {
            name: torch.empty(0, dtype=cache.dtype).set_(
                memory.untyped_storage(), int(cache.storage_offset()), cache.shape, cache.stride()
            )
            for name, cache in caches.items()
        }
        self._groups = [[(cache, self.host[name]) for name, cache in caches.items() if name in group] for group in groups]
        self._block_tokens = block_tokens
        self._crossing: dict[RequestId, tuple[BlockId, ...]] = {}

    @property
    def crossing(self) -> list[BlockId]:
        """Blocks that others read or fill in the host's memory. All else there means nothing."""
        return list(chain.from_iterable(self._crossing.values()))

    def begin(self, orders: Orders) -> None:
        """Prompts are about to come here."""
        for load in orders.loads:
            self._crossing[load.request] = load.blocks[load.cached_tokens // self._block_tokens :]
        for part in orders.stored.fetches:
            self._crossing[part.request] = part.blocks

    def end(self, orders: Orders) -> None:
        """A step is over, and others are to have some of what it has filled."""
        self._crossing |= {prompt.request: tuple(chain.from_iterable(prompt.blocks)) for prompt in orders.prompts}
        kept = chain.from_iterable(part.blocks for part in orders.stored.keeps)  # of models with one group
        for number, layers in enumerate(self._groups):
            blocks = chain.from_iterable(prompt.blocks[number] for prompt in orders.prompts)
            # The rest of a block's room is left as it is: where a group has fewer layers than others, it has crossed already.
            self._copy(layers, chain(blocks, kept), to_host=True)

    def ended(self, requests: Iterable[RequestId], came: Iterable[RequestId]) -> None:
        """Nobody else touches the blocks of these ``requests`` any more. For those in ``came`` they are filled."""
        largest = max(self._groups, key=len)  # whose layers are all that a block has room for
        self._copy(largest, chain.from_iterable(self._crossing.get(request, ()) for request in came), to_host=False)
        for request in requests:
            self._crossing.pop(request, None)

    @staticmethod
    def _copy(layers: Iterable[tuple[torch.Tensor, torch.Tensor]], blocks: Iterable[BlockId], *, to_host: bool) -> None:
        index = torch.tensor(list(blocks), dtype=torch.long)
        if not len(index):
            return
        with torch.inference_mode():
            _wait()
            for cache, host in layers:
                for here in torch.split(index, max(1, _MOST_BYTES // cache[0].nbytes)):
                    there = here.to(cache.device)
                    if to_host:
                        host[here] = cache[there].to(host.device)
                    else:
                        cache[there] = host[here].to(cache.device)
            _wait()


def _wait() -> None:
    """Until the GPU has done all that it was told to."""
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
