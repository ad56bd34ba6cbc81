"""Finds the parameters that a model's ``load_weights`` has skipped, which SGLang does not report."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from kvferry.errors import LayoutMismatchError

_PLAIN_DTYPES = (torch.bfloat16, torch.float16, torch.float32)
_MARK = -49152.0  # These dtypes all represent it exactly, and no trained weight is that large.


@contextmanager
def requiring_writes(module: torch.nn.Module) -> Iterator[None]:
    """Raise LayoutMismatchError unless the block overwrites each unquantized weight matrix of ``module``.

    This marks the first element of each, and restores it unless it was overwritten. The old values would not do, because an
    update may repeat them. Other parameters, such as scales, need not come from a checkpoint.
    """
    elements = _list_first_elements(module)
    saved = {name: element.clone() for name, element in elements.items()}
    for element in elements.values():
        element.fill_(_MARK)
    try:
        yield
    finally:
        skipped = [name for name, element in _list_first_elements(module).items() if element.item() == _MARK]
        for name in skipped:
            elements[name].copy_(saved[name])
    if skipped:
        why = f"the engine has read none of its tensors into {skipped[0]!r}. Use the names in the model's original checkpoint"
        raise LayoutMismatchError("the update does not replace the model's weights", why=why)


def _list_first_elements(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return a view of the first element of each unquantized weight matrix."""
    elements = {}
    for name, parameter in module.named_parameters():
        is_matrix = name.endswith("weight") and parameter.dim() > 1 and parameter.numel() > 0
        if is_matrix and parameter.dtype in _PLAIN_DTYPES and not parameter.is_meta:
            elements[name] = parameter.data[(0,) * parameter.dim()]
    return elements
