"""Index records as rows of a NumPy array, for work on millions of them. A row is a stored record without its checksum."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.records import RECORD_BYTES, Record

Rows = npt.NDArray[np.uint64]
Slots = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

# Each record of the disk index is a NumPy row of 64-bit words, and these are its fields' columns. KEY and PARENT are 128-bit
# block keys, so each takes two columns.
KEY = 0
PARENT = 2
CHECKSUM = 4
TURN = 5
TENANT = 6
ROW_WORDS = 7
ROW_BYTES = 8 * ROW_WORDS
CHUNK_SLOTS = 1 << 15
"""Number of records that are processed at a time. Their temporary arrays fit in a CPU's cache."""

# These constants from the XXH3 specification let NumPy compute the checksums of 56-byte index records. They are the start of the
# default secret, and the first index of each pair of input words that XXH3 mixes.
_SECRET = np.frombuffer(
    bytes.fromhex(
        "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f"
        "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c"
    ),
    np.uint64,
).reshape(4, 2)
_PAIRS = (0, 5, 2, 3)
_START = ROW_BYTES * 0x9E3779B185EBCA87 % (1 << 64)
_AVALANCHE, _LOW_HALF, _HALF_BITS, _FIRST_SHIFT = map(np.uint64, (0x165667919E3779F9, 0xFFFFFFFF, 32, 37))


def parse_rows(data: bytes, first: int = 0) -> tuple[Slots, Rows]:
    """Parse ``data``, a part of the index file that starts at disk slot ``first``, and skip empty and corrupt records.

    Returns two arrays: the slot numbers, and one row of 64-bit words per record.
    """
    words = np.frombuffer(data, np.uint64, len(data) // RECORD_BYTES * (ROW_WORDS + 1)).reshape(-1, ROW_WORDS + 1)
    rows = words[:, :ROW_WORDS]
    seals = words[:, ROW_WORDS]
    slots = np.flatnonzero(compute_seals(rows) == seals if seals.any() else seals)
    return slots + first, rows if len(slots) == len(rows) else rows[slots]


def compute_seals(rows: Rows) -> Rows:
    """Return the XXH3-64 of each row. This takes a fraction of the time of calling xxhash for each, and releases the GIL."""
    total = np.full(len(rows), _START, np.uint64)
    for column, (left_secret, right_secret) in zip(_PAIRS, _SECRET, strict=True):
        left = rows[:, column] ^ left_secret
        right = rows[:, column + 1] ^ right_secret
        total += left * right ^ _multiply_high(left, right)
    total ^= total >> _FIRST_SHIFT
    total *= _AVALANCHE
    total ^= total >> _HALF_BITS
    return total


def make_rows(records: Iterable[Record]) -> tuple[Slots, Rows]:
    """Convert index records to two NumPy arrays: their disk slot numbers, and one row of 64-bit words per record."""
    listed = list(records)
    words = np.frombuffer(b"".join(map(Record.packed, listed)), np.uint64).reshape(-1, ROW_WORDS + 1)
    return np.array([record.slot for record in listed], np.int64), words[:, :ROW_WORDS]


def has_parent(rows: Rows) -> Mask:
    return np.logical_or(rows[:, PARENT], rows[:, PARENT + 1])


def list_keys(rows: Rows, column: int = KEY) -> list[BlockKey]:
    keys: list[BlockKey] = np.ascontiguousarray(rows[:, column : column + 2]).view(f"V{KEY_BYTES}").ravel().tolist()
    return keys


def split_words(keys: Iterable[BlockKey]) -> Rows:
    """Return a row of two 64-bit words for each key."""
    return np.frombuffer(b"".join(keys), np.uint64).reshape(-1, 2)


def _multiply_high(left: Rows, right: Rows) -> Rows:
    """Multiply two uint64 arrays element by element, and return the upper 64 bits of each 128-bit product."""
    left_low = left & _LOW_HALF
    left_high = left >> _HALF_BITS
    right_low = right & _LOW_HALF
    right_high = right >> _HALF_BITS
    middle = left_high * right_low + (left_low * right_low >> _HALF_BITS)
    carry = left_low * right_high + (middle & _LOW_HALF)
    high: Rows = left_high * right_high + (middle >> _HALF_BITS) + (carry >> _HALF_BITS)
    return high
