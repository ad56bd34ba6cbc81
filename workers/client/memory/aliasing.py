"""Checks that a load would not write different data into destination tensors that share memory. Pure (no I/O).

Sharing is not an error in itself. A model with tied embeddings can load a checkpoint whose input and output embeddings are equal.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from kvferry.errors import LayoutMismatchError
from kvferry.workers.client.manifest import Entry
from kvferry.workers.client.memory.arrays import Array
from kvferry.workers.device.pages import Bytes

K = TypeVar("K")

_HEAD = "lm_head"
_TYING_HINT = "Tie the same weights in both models, for example with tie_word_embeddings."


class _View(NamedTuple):
    """Describes which bytes of memory a non-empty tensor occupies, to detect overlaps. Strides are in bytes."""

    device: str
    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    @staticmethod
    def of(tensor: Array) -> _View:
        if isinstance(tensor, np.ndarray):
            return _View("cpu", tensor.ctypes.data, tensor.shape, tensor.strides, tensor.itemsize)
        strides = tuple(stride * tensor.itemsize for stride in tensor.stride())
        return _View(str(tensor.device), tensor.data_ptr(), tuple(tensor.shape), strides, tensor.itemsize)

    @property
    def span(self) -> range:
        """The addresses from the lowest byte to the highest, including gaps."""
        reaches = [(size - 1) * stride for size, stride in zip(self.shape, self.strides, strict=True)]
        below = sum(min(0, reach) for reach in reaches)
        above = sum(max(0, reach) for reach in reaches)
        return range(self.address + below, self.address + above + self.itemsize)

    @property
    def may_overlap_itself(self) -> bool:
        covered = self.itemsize
        for stride, size in sorted(zip(map(abs, self.strides), self.shape, strict=True)):
            if size > 1 and stride < covered:
                return True
            covered += (size - 1) * stride
        return False

    def place(self, memory: Bytes, start: int) -> npt.NDArray[Any]:
        """Return a stand-in for this tensor in the scratch buffer ``memory``, to try out writes to overlapping tensors.

        The buffer represents the address range that begins at ``start``. The stand-in is an integer array with the tensor's
        offset and strides, so stand-ins overlap exactly where the real tensors do.
        """
        unit = math.gcd(self.itemsize, 8)
        return np.ndarray((*self.shape, self.itemsize // unit), f"u{unit}", memory, self.address - start, (*self.strides, unit))


def require_no_conflicts(state_dict: Mapping[str, Array], entries: Mapping[str, Entry], read: Callable[[Entry], Bytes]) -> None:
    """Raise LayoutMismatchError if tensors that share memory in ``state_dict`` would be loaded with conflicting values.

    This happens, for example, if two weights are tied here but differ in the published model. The check uses scratch memory and
    leaves ``state_dict`` unchanged.
    """
    # Tensors that are tied both in state_dict and in the published weights cannot conflict, so only one of them is checked.
    writes = {(_View.of(tensor), entries[name].offset): name for name, tensor in state_dict.items() if tensor.nbytes}
    for group in _group_by_span({name: view for (view, _), name in writes.items()}):
        if len(group) == 1 and not any(view.may_overlap_itself for view in group.values()):
            continue
        start = min(view.span.start for view in group.values())
        stop = max(view.span.stop for view in group.values())
        scratch = np.empty(stop - start, np.uint8)
        targets = {name: view.place(scratch, start) for name, view in group.items()}
        values = {name: read(entries[name]).view(target.dtype).reshape(target.shape) for name, target in targets.items()}
        for name, target in targets.items():
            target[...] = values[name]
        for name, target in targets.items():
            if not np.array_equal(target, values[name]):
                others = [other for other in targets if other != name and np.may_share_memory(target, targets[other])]
                why = f"{name} shares memory with {', '.join(others[:5]) or 'itself'} here, but their published values differ"
                raise LayoutMismatchError("state_dict cannot hold the published weights", why=why, hint=_TYING_HINT, field=name)


def _group_by_span(views: Mapping[str, _View]) -> Iterator[dict[str, _View]]:
    """Split tensors into groups, such that the address ranges of different groups do not overlap."""
    group: dict[str, _View] = {}
    end = ("", 0)
    for name, view in sorted(views.items(), key=lambda item: (item[1].device, item[1].span.start)):
        if group and (view.device, view.span.start) >= end:
            yield group
            group = {}
        group[name] = view
        end = max(end, (view.device, view.span.stop))
    if group:
        yield group


def require_tied_head(model: Any, entries: Mapping[str, Entry], read: Callable[[Entry], Bytes]) -> None:
    """Raise LayoutMismatchError if ``model`` ties ``lm_head`` to its input embeddings, but the published weights do not.

    The published weights count as tied if their ``lm_head`` equals another published tensor of the same shape, or if there is no
    other tensor of that shape. The embeddings are matched by shape because an engine renames and shards what it loads, so the
    model does not reveal their published name.
    """
    if not _has_tied_head(model):
        return
    for name, head in entries.items():
        if not f".{name}".endswith(f".{_HEAD}.weight"):
            continue
        others = [entry for other, entry in entries.items() if other != name and entry.shape == head.shape]
        if others and not any(entry == head or np.array_equal(read(entry), read(head)) for entry in others):
            why = f"it uses its input embeddings as {name}, but their published values differ"
            raise LayoutMismatchError("the model cannot hold the published weights", why=why, hint=_TYING_HINT, field=name)


def _has_tied_head(model: Any) -> bool:
    # The actual parameters are checked if possible, because vLLM may tie or untie the head contrary to the configuration.
    if any(_HEAD in name.split(".") for name, _ in model.named_modules(remove_duplicate=False)):
        pairs = find_duplicates(model.named_parameters(remove_duplicate=False))
        return any((_HEAD in first.split(".")) != (_HEAD in second.split(".")) for first, second in pairs)
    return bool(getattr(getattr(model, "config", None), "tie_word_embeddings", False))


def find_duplicates(tensors: Iterable[tuple[K, Array]]) -> list[tuple[K, K]]:
    """Return a pair (key, earlier key) for each tensor that views exactly the same memory as an earlier one."""
    first: dict[_View, K] = {}
    pairs = ((key, first.setdefault(_View.of(tensor), key)) for key, tensor in tensors if tensor.nbytes)
    return [(key, earlier) for key, earlier in pairs if key != earlier]


def require_equal_pages(duplicates: Iterable[tuple[K, K]], read: Callable[[K], npt.NDArray[Any]]) -> None:
    """Raise LayoutMismatchError if the caller's cache uses one tensor for several layers whose incoming KV differs."""
    if not all(np.array_equal(read(first), read(second)) for first, second in duplicates):
        why = "one tensor stands for several layers, or for both K and V, and their KV differs"
        raise LayoutMismatchError("the cache cannot hold this KV", why=why, hint="Allocate a tensor for each.", field="cache")
