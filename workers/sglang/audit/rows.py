"""Reads the rows of SGLang's KV buffers as bytes or floats. A row holds one token's KV, or several tokens' if compressed.

Quantized values are multiplied by their scales before they are compared. Rounding noise can change a scale by a power of two, so
nearly equal KV can have very different quantized values.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch

from kvferry.errors import ConfigError
from kvferry.workers.audit.projection import SCALED_LATENT_BYTES, decode_scaled_latent
from kvferry.workers.sglang.cache.buffers import Buffer

_FP8 = torch.float8_e4m3fn
_INDEX_DIM = 128
_V4_FP8_BYTES = 448
_PLAIN_POOLS = ("MHATokenToKVPool", "MHATokenToKOnlyPool", "MLATokenToKVPool", "DSATokenToKVPool")
_PLAIN_FIELDS = {
    "_compress_tail_k": "pending index keys",
    "_compress_tail_score": "pending index scores",
    "qsa_key_state_buffer_pool": "pending index keys",
    "qsa_compressed_k_buffer_pool": "index keys",
    "kv_score": "pending inputs",
}


class Rows(NamedTuple):
    """Reads one of SGLang's KV buffers as floats. A row holds one token's KV, or several tokens' in a compressed cache.

    ``read`` takes row indices, and returns ``[rows, heads, dim]``. ``per_item`` is the number of rows in each of the units,
    usually pages, in which SGLang transfers the buffer.
    """

    name: str
    per_item: int
    read: Callable[[torch.Tensor], torch.Tensor]


class Format(NamedTuple):
    """How to read a buffer's rows: first gather their bytes, and then decode those to floats.

    Attributes:
        gather: Copies the rows with these numbers, as the bytes ``[rows, num_heads, head_bytes]`` of their values and scales.
        decode: Converts such bytes to floats. It is None if their encoding is unknown.
    """

    name: str
    per_item: int
    num_heads: int
    head_bytes: int
    gather: Callable[[torch.Tensor], torch.Tensor]
    decode: Callable[[torch.Tensor], torch.Tensor] | None


def view_rows(buffer: Buffer) -> Rows:
    """Return a reader that decodes an SGLang KV buffer into floats by row. A row usually holds one token's KV.

    Raises ConfigError if the buffer's format is unknown.
    """
    found = find_format(buffer)
    if found is None or (decode := found.decode) is None:
        raise ConfigError(f"the audit does not know the format of {buffer.origin.field}")
    return Rows(found.name, found.per_item, lambda numbers: decode(found.gather(numbers)))


def find_format(buffer: Buffer) -> Format | None:
    """Return how to gather and decode the rows of a KV buffer, or None if its format is unknown.

    SGLang's pool classes are matched by exact name, because their subclasses may arrange pages differently.
    """
    tensor = buffer.origin.tensor
    field = buffer.origin.field
    holder = buffer.origin.holders[-1]
    kind = type(holder).__name__
    name = {"k_buffer": "keys", "v_buffer": "values"}.get(field, "latent")
    if field in _PLAIN_FIELDS:
        return _view_plain(_PLAIN_FIELDS[field], buffer, 1, partial(_convert, tensor.dtype))
    if kind in _PLAIN_POOLS and tensor.ndim == 3 and getattr(holder, "k_scale_buffer", None) is None:
        name = "index keys" if kind == "MHATokenToKOnlyPool" else name
        if not getattr(holder, "dsa_kv_cache_store_fp8", False):
            return _view_plain(name, buffer, tensor.shape[1], partial(_convert, holder.dtype))
        if tensor[0].nbytes == SCALED_LATENT_BYTES:
            return _view_plain(name, buffer, 1, decode_scaled_latent)
    if kind == "MHATokenToKVPoolMXFP8":
        return _view_block_scaled(name, buffer)
    if kind == "DeepSeekV4UnifiedKVPool" and tensor.dtype is torch.bfloat16 and not buffer.origin.pool._unified_kv_fp8:
        return _view_plain(name, buffer, 1, partial(_convert, tensor.dtype))
    if kind == "DeepSeekV4SingleKVPool" and holder.kv_layout.scale_bytes and not holder.kv_layout.is_fp4:
        layout = holder.kv_layout
        addressing = layout.row_addressing(holder.page_size)
        return _view_paged(name, buffer, holder.page_size, addressing, (layout.data_bytes, layout.scale_bytes), _decode_v4)
    # On ROCm, SGLang shuffles the sparse-attention indexer's keys within a page, so their format counts as unknown there.
    if kind in ("IndexKeyCache", "DeepSeekV4IndexerPool") and not torch.version.hip:
        pool = getattr(holder, "pool", holder)
        if not pool.use_fp4_indexer and pool.index_head_dim == _INDEX_DIM:
            addressing = _INDEX_DIM, pool.index_page_size * _INDEX_DIM, 4
            return _view_paged("index keys", buffer, pool.index_page_size, addressing, (_INDEX_DIM, 4), _decode_index)
    return None


def _view_plain(name: str, buffer: Buffer, num_heads: int, decode: Callable[[torch.Tensor], torch.Tensor]) -> Format:
    tensor = buffer.origin.tensor
    rows = buffer.items.view(-1, num_heads, tensor.shape[-1] * tensor.itemsize)
    return Format(name, len(rows) // len(buffer.items), num_heads, rows.shape[2], partial(rows.index_select, 0), decode)


def _view_block_scaled(name: str, buffer: Buffer) -> Format:
    pool = buffer.origin.holders[-1]
    values = _view_plain(name, buffer, buffer.origin.tensor.shape[1], partial(_convert, _FP8))
    scales = (pool.k_scale_buffer if name == "keys" else pool.v_scale_buffer)[buffer.origin.position].view(torch.uint8)
    size = values.head_bytes

    def gather(numbers: torch.Tensor) -> torch.Tensor:
        if not pool.mxfp8_sf_interleaved:
            return torch.cat((values.gather(numbers), scales[numbers]), -1)
        within = numbers % pool.page_size
        stride = scales.shape[2]
        return torch.cat((values.gather(numbers), scales[numbers // pool.page_size, :, within % stride, within // stride]), -1)

    def decode(rows: torch.Tensor) -> torch.Tensor:
        return _scale(_convert(_FP8, rows[..., :size]), rows[..., size:])

    return values._replace(head_bytes=size + scales.shape[-1], gather=gather, decode=decode)


def _view_paged(
    name: str,
    buffer: Buffer,
    page_rows: int,
    addressing: tuple[int, int, int],
    sizes: tuple[int, int],
    decode: Callable[[torch.Tensor, torch.Tensor], torch.Tensor],
) -> Format:
    """Return the format of pages that hold quantized values and their scales.

    ``addressing`` is (row stride of the values, offset of the scales in a page, row stride of the scales). ``sizes`` is (size of
    a row's values, size of its scales). All are in bytes.
    """
    pages = buffer.items.view(-1, buffer.origin.tensor.shape[1])
    (stride, scale_start, scale_stride) = addressing
    values = pages.unfold(1, sizes[0], stride)
    scales = pages[:, scale_start:].unfold(1, sizes[1], scale_stride)

    def gather(numbers: torch.Tensor) -> torch.Tensor:
        place = numbers // page_rows, numbers % page_rows
        return torch.cat((values[place], scales[place]), -1)[:, None]

    def decode_rows(rows: torch.Tensor) -> torch.Tensor:
        return decode(*torch.split(rows[:, 0], list(sizes), -1))[:, None]

    return Format(name, page_rows * len(pages) // len(buffer.items), 1, sum(sizes), gather, decode_rows)


def _convert(dtype: Any, data: torch.Tensor) -> torch.Tensor:
    return data.contiguous().view(dtype).float()


def _scale(values: torch.Tensor, exponents: torch.Tensor) -> torch.Tensor:
    """Dequantize ``values`` by multiplying each equal-sized group along the last axis by its scale.

    The scales are in the UE8M0 format: a byte ``e`` of ``exponents`` stands for ``2 ** (e - 127)``.
    """
    # Put each byte into a float's exponent bits. torch would compile the GPU kernel of exp2 at its first use, within a step.
    scales = (exponents.int() << 23).view(torch.float32)
    return values * scales.repeat_interleave(values.shape[-1] // exponents.shape[-1], -1)


def _decode_index(values: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
    return _convert(_FP8, values) * _convert(torch.float32, scales)


def _decode_v4(values: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
    """Decode a DeepSeek V4 latent. V4 keeps the rotary part in bfloat16 and pads its scales; V4.1 quantizes all 512 values."""
    if values.shape[-1] == 512:
        return _scale(_convert(_FP8, values), scales)
    scaled = _scale(_convert(_FP8, values[:, :_V4_FP8_BYTES]), scales[:, :-1])
    return torch.cat((scaled, _convert(torch.bfloat16, values[:, _V4_FP8_BYTES:])), -1)
