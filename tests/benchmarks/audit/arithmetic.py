"""Makes a transformers model round as an engine on GPUs does: products are summed in float32, and stored in bfloat16 or FP8."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

WEIGHT_CHANGE = 0.05
"""The norm of the change that other weights or an adapter make to a matrix, relative to the matrix's norm."""

_FP8_MAX = 448.0
_FP8_MIN_NORMAL = 2.0**-6
_EXPONENT_BITS = 0x7F800000
_FP8_GROUP = 128  # Activations have one scale for this many channels, as in DeepSeek V3.
_ADAPTER_RANK = 8
_ROW_PARALLEL = re.compile(r"\b(o_proj|out_proj|down_proj|c_proj|dense|dense_4h_to_h)\b")
_ROUTER = re.compile(r"\b(router|gate)\b")
_ATTENTION = re.compile("attn|attention|mamba|mixer")


@dataclass(frozen=True, slots=True)
class Setup:
    """How an instance computes a prompt.

    Attributes:
        tp_size: Each rank rounds its share of a row-parallel product before the shares are added.
        is_chunked: The prompt takes two steps, whose kernels sum in another order.
        change: "weights" changes every matrix, and "adapter" adds a matrix of low rank to those of attention.
    """

    tp_size: int = 1
    is_chunked: bool = False
    change: str = ""


def widen_matrices(model: Any) -> Any:
    """Keep a bfloat16 model's matrices in float32, which saves a conversion in each product."""
    for module in model.modules():
        if isinstance(module, torch.nn.Embedding | torch.nn.Conv1d):
            continue
        for weight in module.parameters(recurse=False):
            if weight.ndim > 1:
                weight.data = weight.data.float()
    return model


def round_to_fp8(values: torch.Tensor) -> torch.Tensor:
    """Round to float8_e4m3fn, to which CPUs convert slowly. Adding a number 2**20 times as large leaves 3 bits of mantissa."""
    wide = values.float().clamp(-_FP8_MAX, _FP8_MAX)
    powers = (wide.view(torch.int32) & _EXPONENT_BITS).view(torch.float32)
    large = powers.clamp_(min=_FP8_MIN_NORMAL).mul_(1.5 * 2**20)
    return wide.add_(large).sub_(large).to(values.dtype)


class Arithmetic(TorchFunctionMode):
    """Replaces the matrix products of a model that :func:`widen_matrices` has prepared."""

    def __init__(self, model: Any, setup: Setup, *, has_fp8_activations: bool) -> None:
        self._setup = setup
        self._has_fp8_activations = has_fp8_activations
        self._names = {weight.untyped_storage().data_ptr(): name for name, weight in model.named_parameters()}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is functional.linear:
            return self._multiply(*args, **kwargs)
        if func is torch.addmm:  # GPT-2 stores its matrices transposed.
            bias, inputs, weight = args
            return self._multiply(inputs, weight.T, bias)
        if func in (functional.scaled_dot_product_attention, functional.conv1d):
            return func(*map(_widen, args), **{name: _widen(value) for name, value in kwargs.items()}).bfloat16()
        return func(*args, **kwargs)

    def _multiply(self, inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
        name = self._names.get(weight.untyped_storage().data_ptr(), "")
        rows = inputs.float().flatten(0, -2)
        if self._has_fp8_activations and not _ROUTER.search(name):
            rows = _quantize(rows)
        weight = self._change(name, weight)
        num_ranks = self._setup.tp_size if _ROW_PARALLEL.search(name) else 1
        shares = list(map(self._sum_products, rows.chunk(num_ranks, 1), weight.chunk(num_ranks, 1)))
        if bias is not None:
            shares[0] += bias
        total = shares[0].bfloat16()
        for share in shares[1:]:
            total += share.bfloat16()
        return total.view(*inputs.shape[:-1], -1)

    def _sum_products(self, rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        if not self._setup.is_chunked:
            return rows @ weight.T
        cut = rows.shape[1] * 7 // 16
        return (rows[:, cut:] @ weight[:, cut:].T).addmm_(rows[:, :cut], weight[:, :cut].T)

    def _change(self, name: str, weight: torch.Tensor) -> torch.Tensor:
        is_adapted = self._setup.change == "adapter" and bool(_ATTENTION.search(name))
        if not is_adapted and self._setup.change != "weights":
            return weight
        direction = _draw_direction(weight.shape, weight.device, is_low_rank=is_adapted)
        return weight.add(direction, alpha=WEIGHT_CHANGE * float(torch.linalg.vector_norm(weight)))


def _widen(value: Any) -> Any:
    return value.float() if isinstance(value, torch.Tensor) and value.is_floating_point() else value


def _quantize(rows: torch.Tensor) -> torch.Tensor:
    width = rows.shape[1]
    groups = functional.pad(rows, (0, -width % _FP8_GROUP)).reshape(len(rows), -1, _FP8_GROUP)
    scales = groups.abs().amax(-1, keepdim=True).clamp(min=1e-10) / _FP8_MAX
    return (round_to_fp8(groups / scales) * scales).flatten(1)[:, :width]


@lru_cache(maxsize=32)
def _draw_direction(shape: torch.Size, device: torch.device, *, is_low_rank: bool) -> torch.Tensor:
    """Return a random matrix of norm 1."""
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    if is_low_rank:
        rank = min(_ADAPTER_RANK, *shape)
        matrix = matrix[:, :rank] @ matrix[-rank:]
    return matrix.div(torch.linalg.vector_norm(matrix)).to(device)
