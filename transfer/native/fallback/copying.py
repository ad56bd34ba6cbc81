"""Scatter/gather copies and checksums over memory mapped in this process."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import numpy.typing as npt
import xxhash

__all__ = ["Bytes", "Offsets", "Words", "checksums", "copy", "copy_rows", "hold", "words"]

Bytes = npt.NDArray[np.uint8]
Words = npt.NDArray[np.uint64]
Offsets = npt.NDArray[np.int64] | Words

# From this average size on, copying extents one by one beats a numpy gather, which saves calls but copies the data
# twice.
_LONG_BYTES = 8 << 10
# A gather goes through a temporary array. This size keeps that array in the CPU cache.
_STEP_BYTES = 256 << 10


def words(numbers: Offsets) -> Words:
    """View a 64-bit integer array as uint64. Negative values wrap to huge ones, which every bounds check rejects."""
    array = np.asarray(numbers)
    if array.ndim != 1 or array.dtype not in (np.dtype(np.uint64), np.dtype(np.int64)):
        raise ValueError("offsets and lengths must be one-dimensional arrays of 64-bit integers")
    return np.ascontiguousarray(array).view(np.uint64)


def hold(size: int, offsets: Words, lengths: Words) -> bool:
    """Return whether all byte ranges given by ``offsets`` and ``lengths`` lie within a buffer of ``size`` bytes.

    The check is safe from integer overflow.
    """
    if not len(offsets):
        return True
    if int(lengths.max()) > size:
        return False
    return bool((offsets <= np.uint64(size) - lengths).all())


def copy(dst: Bytes, src: Bytes, dst_offsets: Offsets, src_offsets: Offsets, lengths: Offsets, threads: int = 1) -> None:
    """Copy extents between two one-dimensional uint8 arrays. Only the native core uses ``threads``.

    Raises:
        ValueError: An extent is out of bounds, or the offset and length arrays differ in size. Nothing is copied.
    """
    dst_at = words(dst_offsets)
    src_at = words(src_offsets)
    sizes = words(lengths)
    if not len(dst_at) == len(src_at) == len(sizes):
        raise ValueError("the offset and length arrays must have the same size")
    if threads < 1:
        raise ValueError("threads must be at least 1")
    _check_memory(dst, src)
    if not dst.flags.writeable:
        raise ValueError("the destination array is read-only")
    if not hold(len(dst), dst_at, sizes) or not hold(len(src), src_at, sizes):
        raise ValueError("each extent needs an offset and a length within the buffer")
    copy_rows(dst, src, dst_at, src_at, sizes)


def checksums(memory: Bytes, offsets: Offsets, lengths: Offsets, ends: Offsets) -> list[int]:
    """Return one XXH3-64 digest per group of extents. Digest i covers extents ``ends[i - 1]:ends[i]``, concatenated.

    Raises:
        ValueError: An extent is out of bounds, or ``ends`` is unsorted or exceeds the number of extents.
    """
    starts = words(offsets)
    sizes = words(lengths)
    bounds = [0, *words(ends).tolist()]
    _check_memory(memory)
    if len(starts) != len(sizes) or not hold(len(memory), starts, sizes):
        raise ValueError("each extent needs an offset and a length within the buffer")
    if bounds != sorted(bounds) or bounds[-1] > len(sizes):
        raise ValueError("ends must be sorted and must not exceed the number of extents")
    view = memory.data
    rows = list(zip(starts.tolist(), sizes.tolist(), strict=True))
    digests = []
    for first, end in pairwise(bounds):
        digest = xxhash.xxh3_64()
        for start, size in rows[first:end]:
            digest.update(view[start : start + size])
        digests.append(digest.intdigest())
    return digests


def copy_rows(dst: Bytes, src: Bytes, dst_offsets: Words, src_offsets: Words, lengths: Words) -> None:
    """Copy byte ranges from ``src`` to ``dst``. The caller must have checked their bounds."""
    total = int(lengths.sum())
    if not total:
        return
    if total >= _LONG_BYTES * len(lengths) or len(lengths) < 8:
        rows = zip(dst_offsets.tolist(), src_offsets.tolist(), lengths.tolist(), strict=True)
        for dst_at, src_at, size in rows:
            dst[dst_at : dst_at + size] = src[src_at : src_at + size]
        return
    _copy_gathered(dst, src, dst_offsets, src_offsets, lengths)


def _copy_gathered(dst: Bytes, src: Bytes, dst_offsets: Words, src_offsets: Words, lengths: Words) -> None:
    """Copy with numpy indexing, in rows of the largest size that divides every offset and length."""
    row = int(np.gcd.reduce(np.concatenate([dst_offsets, src_offsets, lengths])))
    counts = (lengths // np.uint64(row)).astype(np.int64)
    dst_rows = (dst_offsets // np.uint64(row)).astype(np.int64)
    src_rows = (src_offsets // np.uint64(row)).astype(np.int64)
    if counts.max() > 1 or counts.min() < 1:
        first = np.cumsum(counts) - counts
        within = np.arange(counts.sum()) - np.repeat(first, counts)
        dst_rows = np.repeat(dst_rows, counts) + within
        src_rows = np.repeat(src_rows, counts) + within
    kind = np.dtype((np.void, row))
    target = dst[: len(dst) // row * row].view(kind)
    source = src[: len(src) // row * row].view(kind)
    step = max(1, _STEP_BYTES // row)
    for at in range(0, len(dst_rows), step):
        target[dst_rows[at : at + step]] = source[src_rows[at : at + step]]


def _check_memory(*arrays: Bytes) -> None:
    for array in arrays:
        if array.ndim != 1 or array.dtype != np.uint8 or not array.flags.c_contiguous:
            raise ValueError("memory must be a contiguous one-dimensional uint8 array")
