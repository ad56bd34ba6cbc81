"""Snapshots a request's recurrent states for an audit before the next step overwrites them, with one kernel per shared tensor."""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import groupby

import torch

from kvferry.workers.device.pages import Bytes
from kvferry.workers.sglang.audit.layers import Prompt, StateLayer


class StateStack:
    """The state buffers of consecutive layers, viewed as one tensor ``[layers, slots, ...]`` so that one kernel can copy them."""

    def __init__(self, layers: Sequence[StateLayer], array: torch.Tensor) -> None:
        self.layers = layers
        self.array = array
        self._spare: deque[Bytes] = deque(maxlen=1)

    def copy(self, items: torch.Tensor) -> torch.Tensor:
        """Return a copy of the state slots with the indices ``items``, for all layers of the stack.

        On a CPU, this reuses the memory of a copy that has been freed, as torch itself does on a GPU. The page faults of new
        memory would take twice as long as the copy.
        """
        if self.array.device.type != "cpu":
            return self.array.index_select(1, items)
        shape = (len(self.array), len(items), *self.array.shape[2:])
        nbytes = math.prod(shape) * self.array.element_size()
        memory = self._spare.pop() if self._spare else None
        if memory is None or len(memory) < nbytes:
            memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu").numpy()
        # Put the snapshot's memory back on the list of spare buffers once no tensor uses it. A finalizer on this NumPy view
        # detects that moment, because torch keeps the view alive for as long as any tensor that was created from it.
        lent = memory[:nbytes]
        weakref.finalize(lent, self._spare.append, memory)
        target = torch.from_numpy(lent).view(self.array.dtype).view(shape)
        return torch.index_select(self.array, 1, items, out=target)


def stack_states(states: Iterable[StateLayer]) -> list[StateStack]:
    """Group consecutive layers whose state arrays are evenly spaced in one allocation, so that one kernel can copy them."""
    stacks = []
    for _, run in groupby(states, _describe_kind):
        layers = list(run)
        arrays = [each.described.array for each in layers]
        offsets = [each.storage_offset() for each in arrays]
        stride = offsets[1] - offsets[0] if len(offsets) > 1 else 0
        if stride > 0 and offsets == list(range(offsets[0], offsets[-1] + 1, stride)):
            first = arrays[0]
            stacks.append(StateStack(layers, first.as_strided((len(layers), *first.shape), (stride, *first.stride()))))
        else:
            stacks += [StateStack([each], each.described.array[None]) for each in layers]
    return stacks


def copy_states(prompt: Prompt, stacks: Iterable[StateStack]) -> list[tuple[StateLayer, torch.Tensor]]:
    """Snapshot a prompt's recurrent states for an audit. Return a (layer, snapshot) pair for each layer that has a state."""
    copies: list[tuple[StateLayer, torch.Tensor]] = []
    items = {}
    for stack in stacks:
        locate = stack.layers[0].locate
        if locate not in items:
            items[locate] = locate(prompt)
        if len(items[locate]):
            copies += zip(stack.layers, stack.copy(items[locate]), strict=True)
    return copies


def _describe_kind(state: StateLayer) -> object:
    array = state.described.array
    return state.locate, array.untyped_storage().data_ptr(), array.dtype, array.shape, array.stride()
