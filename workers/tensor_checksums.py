"""Checksums every byte of a tensor on its device."""

from __future__ import annotations

import hashlib
from functools import cache

import torch

_ROW_WORDS = 4096
_ROW_BYTES = 4 * _ROW_WORDS
# Tensors are checksummed in chunks of this size, because a chunk needs twice its size in temporary device memory.
_CHUNK_BYTES = 1024 * _ROW_BYTES


def is_readable(tensor: object) -> bool:
    """Return whether ``tensor`` is a plain tensor whose data can be checksummed.

    Meta tensors and the tensor subclasses of lazy or quantizing weight loaders are not.
    """
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and isinstance(tensor, torch.Tensor) and not tensor.is_meta


def tensor_checksum(tensor: torch.Tensor) -> str:
    """Return 32 hex digits over the dtype, shape and content of ``tensor``. They do not depend on its device or strides.

    Copying a large model to the host to hash it would take longer than the weight update itself. The device instead reduces each
    16 KiB row to the sum of its 32-bit words times fixed 64-bit coefficients, modulo 2^64, and the host hashes those sums. An
    accidental change to a row goes unnoticed with a probability of at most 2^-32. The coefficients are public, so this is no
    defence against crafted input.
    """
    state = hashlib.blake2b(f"{tensor.dtype}{tuple(tensor.shape)}".encode(), digest_size=16)
    if tensor.numel():
        content = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        sums = [_sum_rows(chunk) for chunk in torch.split(content, _CHUNK_BYTES)]
        state.update(torch.cat(sums).cpu().numpy().tobytes())
    return state.hexdigest()


def _sum_rows(chunk: torch.Tensor) -> torch.Tensor:
    if len(chunk) % _ROW_BYTES or chunk.storage_offset() % 4 or chunk.data_ptr() % 4:
        chunk = torch.cat((chunk, chunk.new_zeros(-len(chunk) % _ROW_BYTES)))
    rows = chunk.view(torch.int32).view(-1, _ROW_WORDS).to(torch.int64)
    return rows.mul_(_coefficients(chunk.device)).sum(dim=1)


@cache
def _coefficients(device: torch.device) -> torch.Tensor:
    content = bytearray(hashlib.shake_128(b"kvferry tensor checksum").digest(8 * _ROW_WORDS))
    return (torch.frombuffer(content, dtype=torch.int64) | 1).to(device)
