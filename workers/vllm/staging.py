"""Stages a GPU KV cache through host memory, which is all that the sidecar can access.

A block has the same offset on both sides, so the ownership rules of device blocks also protect their host copies. Blocks are
copied out after the step that fills them, and in after they arrive. Both directions synchronize the device.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain

import torch

from kvferry.errors import ConfigError
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.metadata import StepPlan

__all__ = ["HostStaging"]

# Each copy needs a temporary device buffer of this size, and engines leave little device memory free.
_MAX_BYTES = 16 << 20


class HostStaging:
    """A host buffer with the layout of the device's KV cache. ``host`` has its view for each layer. Engine thread only.

    Args:
        caches: Each layer's ``[blocks, heads, tokens, content]`` view of one storage, by name.
        groups: The layer names of each KV cache group.

    Raises:
        ConfigError: The host buffer cannot be allocated.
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
        self._in_transfer: dict[RequestId, tuple[BlockId, ...]] = {}

    @property
    def crossing(self) -> list[BlockId]:
        """The blocks in transfer. The rest of the host buffer is undefined."""
        return list(chain.from_iterable(self._in_transfer.values()))

    def begin(self, orders: StepPlan) -> None:
        """Record the blocks that the step's loads and store reads will fill."""
        for load in orders.loads:
            self._in_transfer[load.request] = load.blocks[load.cached_tokens // self._block_tokens :]
        for part in orders.stored.fetches:
            self._in_transfer[part.request] = part.blocks

    def end(self, orders: StepPlan) -> None:
        """Copy the blocks that the step filled for hand-offs or the store to the host."""
        self._in_transfer |= {prompt.request: tuple(chain.from_iterable(prompt.blocks)) for prompt in orders.prompts}
        kept = chain.from_iterable(part.blocks for part in orders.stored.keeps)  # The store supports only one group.
        for number, layers in enumerate(self._groups):
            blocks = chain.from_iterable(prompt.blocks[number] for prompt in orders.prompts)
            # Copy only this group's layers. The padding layers of a smaller group may already have been sent.
            self._copy(layers, chain(blocks, kept), to_host=True)

    def ended(self, requests: Iterable[RequestId], came: Iterable[RequestId]) -> None:
        """Stop tracking ``requests``, after copying the received blocks of those in ``came`` to the device."""
        largest = max(self._groups, key=len)  # Its layers cover a whole block.
        self._copy(largest, chain.from_iterable(self._in_transfer.get(request, ()) for request in came), to_host=False)
        for request in requests:
            self._in_transfer.pop(request, None)

    @staticmethod
    def _copy(layers: Iterable[tuple[torch.Tensor, torch.Tensor]], blocks: Iterable[BlockId], *, to_host: bool) -> None:
        index = torch.tensor(list(blocks), dtype=torch.long)
        if not len(index):
            return
        with torch.inference_mode():
            _synchronize()
            for cache, host in layers:
                for host_ids in torch.split(index, max(1, _MAX_BYTES // cache[0].nbytes)):
                    device_ids = host_ids.to(cache.device)
                    if to_host:
                        host[host_ids] = cache[device_ids].to(host.device)
                    else:
                        cache[device_ids] = host[host_ids].to(cache.device)
            _synchronize()


def _synchronize() -> None:
    """Wait for all queued device work."""
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
