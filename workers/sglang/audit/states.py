"""Copies a prompt's states before its next step overwrites them, with one kernel for all layers that share a tensor."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

import torch

from kvferry.workers.sglang.audit.layers import Prompt, StateLayer


class StateStack(NamedTuple):
    """Consecutive layers, and one view ``[layers, items, ...]`` of their arrays."""

    layers: Sequence[StateLayer]
    array: torch.Tensor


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
    """Copy a prompt's states, and return each layer that has any together with its copy."""
    copies: list[tuple[StateLayer, torch.Tensor]] = []
    items = {}
    for stack in stacks:
        locate = stack.layers[0].locate
        if locate not in items:
            items[locate] = locate(prompt)
        if len(items[locate]):
            copies += zip(stack.layers, stack.array.index_select(1, items[locate]), strict=True)
    return copies


def _describe_kind(state: StateLayer) -> object:
    array = state.described.array
    return state.locate, array.untyped_storage().data_ptr(), array.dtype, array.shape, array.stride()
