"""Generates sequences of calls to ``MooncakeDistributedStore``, and models their results.

tests/system/interop/test_mooncake.py checks the model against the real wheel. No batch reads a key twice, because Mooncake
then reports both reads but fills only the last buffer.
"""

import ctypes
import random
from itertools import count
from typing import NamedTuple

import numpy as np

SLOT_BYTES = 1 << 14
NUM_SLOTS = 16
SIZES = (0, 1, 63, 4031, 4032, 4033, 4096, 9000, SLOT_BYTES)  # around the ends of 4 KiB blocks
KEYS = ("", "a", "b", "c", "prefix_9f_0_key", "模型@tp_rank:0", "k" * 300)
NOT_REGISTERED = -12
INVALID = -600
NOT_FOUND = -704
HAS_LEASE = -706
TRANSFER_FAIL = -800


class Pointer(NamedTuple):
    offset: int


def generate(seed, num_calls=60):
    """Return (method, arguments) pairs. Each seed uses a random subset of the methods."""
    draw = random.Random(seed)
    stored_sizes = {}

    def choose_size(key):
        return stored_sizes[key] if key in stored_sizes and draw.random() < 0.7 else draw.choice(SIZES)

    def make_batch(*, puts, is_split):
        keys = draw.choices(KEYS, k=draw.randrange(5)) if puts else draw.sample(KEYS, draw.randrange(5))
        slots = (Pointer(slot * SLOT_BYTES) for slot in draw.sample(range(NUM_SLOTS), NUM_SLOTS))
        sizes = [draw.choice(SIZES) if puts else choose_size(key) for key in keys]
        if puts:
            stored_sizes.update({key: size for key, size in zip(keys, sizes, strict=True) if draw.random() < 0.5})
        if is_split:
            cuts = [sorted(draw.choices(range(size + 1), k=draw.randrange(3))) for size in sizes]
            sizes = [np.diff([0, *each, size]).tolist() for each, size in zip(cuts, sizes, strict=True)]
        pointers = [[next(slots) for _ in size] if is_split else next(slots) for size in sizes]
        return keys, pointers[: -1 if draw.random() < 0.05 else None], sizes

    def make_single(*, puts):
        key = draw.choice(KEYS)
        return key, Pointer(draw.randrange(NUM_SLOTS) * SLOT_BYTES), draw.choice(SIZES) if puts else choose_size(key)

    def make_values():
        keys, pointers, sizes = make_batch(puts=True, is_split=False)
        return keys, [draw.randbytes(size) for size in sizes[: len(pointers)]]

    makers = {
        "put_batch": make_values,
        "get_batch": lambda: (draw.sample(KEYS, draw.randrange(5)),),
        "put": lambda: (draw.choice(KEYS), draw.randbytes(draw.choice(SIZES))),
        "put_from": lambda: make_single(puts=True),
        "get_into": lambda: make_single(puts=False),
        "batch_put_from": lambda: make_batch(puts=True, is_split=False),
        "batch_get_into": lambda: make_batch(puts=False, is_split=False),
        "batch_put_from_multi_buffers": lambda: make_batch(puts=True, is_split=True),
        "batch_get_into_multi_buffers": lambda: make_batch(puts=False, is_split=True),
        **dict.fromkeys(("get", "get_size", "is_exist"), lambda: (draw.choice(KEYS),)),
        "batch_is_exist": lambda: (draw.choices(KEYS, k=draw.randrange(6)),),
        "remove": lambda: (draw.choice(KEYS), draw.random() < 0.4),
        "remove_all": lambda: (draw.random() < 0.4,),
        "register_buffer": lambda: (Pointer(draw.randrange(4) * SLOT_BYTES), draw.choice((0, 1, 2)) * SLOT_BYTES),
        "unregister_buffer": lambda: (Pointer(draw.randrange(4) * SLOT_BYTES),),
    }
    methods = [name for name in makers if name == "batch_put_from" or draw.random() < 0.7]
    calls = [(name, makers[name]()) for name in draw.choices(methods, k=num_calls)]
    cleanup = [("unregister_buffer", (Pointer(slot * SLOT_BYTES),)) for slot in range(4)]
    return [*calls, *(("get", (key,)) for key in KEYS), ("remove_all", (True,)), *cleanup]


def compare(seed, *stores):
    """Make the calls of a seed on each empty store, and require equal results and equal memory after each call."""
    initial = np.random.default_rng(seed).integers(0, 256, NUM_SLOTS * SLOT_BYTES, np.uint8)
    memories = [initial.copy() for _ in stores]
    for number, (name, arguments) in zip(count(), generate(seed)):
        first, *others = (
            getattr(store, name)(*_resolve(arguments, memory.ctypes.data)) for store, memory in zip(stores, memories, strict=True)
        )
        where = f"seed {seed}, call {number}: {name}{arguments!r:.400}"
        assert others == [first] * len(others), f"{where} returned {[repr(each)[:80] for each in (first, *others)]}"
        assert all(np.array_equal(memory, memories[0]) for memory in memories), where


def _resolve(value, base):
    if isinstance(value, Pointer):
        return base + value.offset
    return [_resolve(each, base) for each in value] if isinstance(value, list | tuple) else value


class Model:
    """A Mooncake Store that never evicts, and whose leases never end."""

    def __init__(self, version="0.3.14"):
        self._is_0_3_13 = version.startswith("0.3.13")
        self._values = {}
        self._leased = set()
        self._buffers = {}

    def register_buffer(self, pointer, size):
        if not size or any(start < pointer + size and pointer < end for start, end in self._buffers.items()):
            return INVALID
        self._buffers[pointer] = pointer + size
        return 0

    def unregister_buffer(self, pointer):
        if self._buffers.pop(pointer, None):
            return 0
        return INVALID if self._is_0_3_13 else NOT_REGISTERED

    def put(self, key, value):
        return self._put_batch([key], [value])[0]

    def put_batch(self, keys, values):
        if len(keys) != len(values) or not all(values):
            return INVALID
        return min(self._put_batch(keys, values), default=0)

    def put_from(self, key, pointer, size):
        return self.put(key, ctypes.string_at(pointer, size)) if size else 0

    def batch_put_from(self, keys, pointers, sizes):
        if len(keys) != len(pointers):
            return [INVALID] * len(keys)
        latest = dict(zip(keys, map(ctypes.string_at, pointers, sizes), strict=True))
        return self._put_batch(keys, [latest[key] for key in keys])

    def batch_put_from_multi_buffers(self, keys, pointers, sizes):
        if len(keys) != len(pointers):
            return [INVALID] * len(keys)
        values = [b"".join(map(ctypes.string_at, *parts)) for parts in zip(pointers, sizes, strict=True)]
        return self._put_batch(keys, values)

    def get(self, key):
        if key in self._values:
            self._leased.add(key)
        return self._values.get(key, b"")

    def get_batch(self, keys):
        return [self.get(key) for key in keys] or [b""]

    def get_size(self, key):
        return len(self.get(key)) or NOT_FOUND

    def is_exist(self, key):
        return int(bool(self.get(key)))

    def batch_is_exist(self, keys):
        return [self.is_exist(key) for key in keys]

    def get_into(self, key, pointer, size):
        return self._scatter(key, [pointer], [min(size, len(self.get(key)))])

    def batch_get_into(self, keys, pointers, sizes):
        return list(map(self.get_into, keys, pointers, sizes)) if len(keys) == len(pointers) else [INVALID] * len(keys)

    def batch_get_into_multi_buffers(self, keys, pointers, sizes):
        return list(map(self._scatter, keys, pointers, sizes)) if len(keys) == len(pointers) else [INVALID] * len(keys)

    def remove(self, key, force):
        if key in self._leased and not force:
            return HAS_LEASE
        self._leased.discard(key)
        return 0 if self._values.pop(key, None) else NOT_FOUND

    def remove_all(self, force):
        return [self.remove(key, force) for key in list(self._values)].count(0)

    def _put_batch(self, keys, values):
        """A key is leased only if it had a value before the batch."""
        earlier = set(self._values)
        codes = []
        for key, value in zip(keys, values, strict=True):
            if not key or not value:
                codes.append(INVALID)
                continue
            if key in earlier and not self._is_0_3_13:
                self._leased.add(key)
            self._values.setdefault(key, value)
            codes.append(0)
        return codes

    def _scatter(self, key, pointers, sizes):
        if not (value := self.get(key)):
            return NOT_FOUND
        if sum(sizes) != len(value):
            return INVALID if sum(sizes) < len(value) else TRANSFER_FAIL
        for pointer, size, end in zip(pointers, sizes, np.cumsum(sizes), strict=True):
            ctypes.memmove(pointer, value[end - size : end], size)
        return len(value)
