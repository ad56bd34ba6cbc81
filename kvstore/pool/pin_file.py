"""The format of the file that keeps a pool's pins across restarts. Pure (no I/O).

Each line is ``hard`` or ``soft``, the last key of a prefix in hex, and the keys of a hybrid model's sliding window or recurrent
state for that prefix (its tail), separated by spaces. Keys identify their model and namespace without revealing them, so a line
from another pool matches no block.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvferry.keys import BlockKey
from kvferry.kvstore.pool.prompts import parse_key
from kvferry.types import Pin

_PINS = {pin.value: pin for pin in Pin}


class SavedPin(NamedTuple):
    pin: Pin
    tail: tuple[BlockKey, ...] = ()


def format_pins(pins: Mapping[BlockKey, SavedPin]) -> bytes:
    lines = (" ".join([saved.pin.value, *(each.hex() for each in (key, *saved.tail))]) for key, saved in pins.items())
    return "".join(f"{line}\n" for line in lines).encode()


def parse_pins(data: bytes) -> tuple[dict[BlockKey, SavedPin], list[int]]:
    """Parse a pin file. Return each pinned prefix's pin by its last block key, and the numbers of the corrupt lines."""
    pins: dict[BlockKey, SavedPin] = {}
    corrupt = []
    for number, line in enumerate(data.decode("utf-8-sig", "replace").lower().splitlines(), 1):
        if not (words := line.split()):
            continue
        keys = [key for word in words[1:] if (key := parse_key(word))]
        if words[0] in _PINS and 0 < len(keys) == len(words) - 1:
            pins[keys[0]] = SavedPin(_PINS[words[0]], tuple(keys[1:]))
        else:
            corrupt.append(number)
    return pins, corrupt
