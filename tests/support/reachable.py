"""Counts the entries of all containers that an object of the product can reach, to find state that grows."""

import asyncio
import gc
import logging
import sys
from collections import Counter, OrderedDict, deque
from contextvars import Context
from types import CodeType, FunctionType, ModuleType

import numpy as np

_OPAQUE = (type, ModuleType, CodeType, Context, logging.Logger, asyncio.AbstractEventLoop, str, bytes, int, float)


def count_entries(*roots):
    """Return the number of entries by the class and attribute that holds them. It follows no object that a test defines.

    Each KiB of an array counts as an entry. A deque with a maximum length does not count, and neither does what it holds.
    """
    counts = Counter()
    seen = {id(getattr(module, "__dict__", None)) for module in list(sys.modules.values())}
    pending = deque((root, "") for root in roots)
    visited = []  # This keeps temporary objects alive, so that no ID is used twice.
    while pending:
        found, owner = pending.popleft()
        module = type(found).__module__
        if id(found) in seen or isinstance(found, _OPAQUE) or (isinstance(found, deque) and found.maxlen):
            continue
        if module.startswith("tests.") and not isinstance(found, asyncio.Task):
            continue
        seen.add(id(found))
        visited.append(found)
        if isinstance(found, dict | list | set | frozenset | deque):
            counts[owner] += len(found)
        if isinstance(found, bytearray | np.ndarray):
            counts[owner] += sys.getsizeof(found) >> 10
        if isinstance(found, FunctionType):
            pending += [(cell, owner) for cell in found.__closure__ or ()]
            continue
        if module.startswith("kvferry.") and not isinstance(found, tuple):
            pending += [(value, f"{type(found).__name__}.{name}") for name, value in _list_attributes(found)]
            if isinstance(found, OrderedDict):
                pending += [(each, owner) for each in found.values()]
            if hasattr(found, "__len__") and module.endswith("_core"):
                counts[owner] += len(found)
        else:
            pending += [(each, owner) for each in gc.get_referents(found)]
    return counts


def _list_attributes(found):
    slots = [name for kind in type(found).__mro__ for name in vars(kind).get("__slots__", ()) if not name.startswith("__")]
    return [*getattr(found, "__dict__", {}).items(), *((name, getattr(found, name, None)) for name in slots)]
