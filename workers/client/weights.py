"""Publishes and fetches model weights through the sidecar's weights pool.

Published tensors are laid out as one byte stream, which is cut into blocks, which move between sidecars like cached KV at
background priority. The caller's tensors are written only after every block has arrived.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import InvalidRequestError, KvferryError, PeerUnavailableError
from kvferry.keys import Fingerprint
from kvferry.layout import CROSS_LAYER, DType, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.types import Role
from kvferry.workers.attachment import Attachment, request_pool
from kvferry.workers.client.manifest import BLOCK_BYTES, Entry, Handle, build_manifest, parse_manifest, require_same_tensors
from kvferry.workers.client.memory.aliasing import require_no_conflicts, require_tied_head
from kvferry.workers.client.memory.arrays import (
    Array,
    bind_thread,
    copy_device_tensor,
    count_threads,
    from_bytes,
    is_on_host,
    to_bytes,
    view_as,
    wait_for,
)
from kvferry.workers.client.memory.stream import BlockStream
from kvferry.workers.client.outline import TensorType, encode_outline
from kvferry.workers.client.sidecar.session import Context, PoolSession
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.pages import Bytes
from kvferry.workers.session.holds import Hold
from kvferry.workers.session.tasks import run_blocking, run_windowed, settle

K = TypeVar("K")

# Weights move between sidecars as if they were KV blocks, so they need a KV layout and model fingerprint on which both sides
# agree. The shape is a placeholder: only the block size matters.
_LAYOUT = Layout(layers=1, tensors=1, heads=1, head_dim=BLOCK_BYTES // 4, dtype=DType.FLOAT32, block_tokens=1, order=CROSS_LAYER)
_FINGERPRINT = Fingerprint("kvferry weights", "1", "bytes")


class Weights(Mapping[str, Array]):
    """A fetched state dict.

    Its tensors are views of the sidecar's memory: do not modify them or keep them past the ``with`` block.

    Attributes:
        handle: A handle with which other clients fetch these weights from this sidecar, or failing that from the sidecars that
            had them before.
    """

    def __init__(self, handle: Handle, stream: BlockStream) -> None:
        self.version = handle.version
        self.handle = str(handle)
        self._stream: BlockStream | None = stream
        self._entries = parse_manifest(stream.read(handle.manifest_offset, handle.nbytes - handle.manifest_offset).tobytes())

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __getitem__(self, name: str) -> Array:
        entry = self._entries[name]
        return self._read(entry, as_torch=entry.is_torch)

    def view(self, name: str, framework: str) -> Array:
        """Return a tensor as one of "numpy", "torch" or "paddle", whichever framework published it."""
        entry = self._entries[name]
        return view_as(framework, self._read_bytes(entry), entry.dtype, entry.shape)

    def check_tying(self, model: Any) -> None:
        """Raise LayoutMismatchError if a torch module ties ``lm_head`` to its input embeddings, but these weights do not.

        Call it before a loader such as ``load_weights``, which would silently drop one of the two tensors.
        """
        require_tied_head(model, self._entries, self._read_bytes)

    def _read(self, entry: Entry, *, as_torch: bool) -> Array:
        return from_bytes(self._read_bytes(entry), entry.dtype, entry.shape, as_torch=as_torch)

    def _read_bytes(self, entry: Entry) -> Bytes:
        return self._get_stream().read(entry.offset, entry.nbytes)

    def _copy_to(self, state_dict: Mapping[str, Array], events: Sequence[DeviceEvent]) -> None:
        require_same_tensors(self._entries, state_dict)
        require_no_conflicts(state_dict, self._entries, self._read_bytes)
        _for_each_tensor(self._copy_tensor, state_dict, events)

    def _copy_tensor(self, name: str, tensor: Array) -> None:
        entry = self._entries[name]
        if tensor.flags.c_contiguous if isinstance(tensor, np.ndarray) else tensor.is_cpu and tensor.is_contiguous():
            self._get_stream().copy(entry.offset, to_bytes(tensor), to_stream=False)
        elif isinstance(tensor, np.ndarray):
            tensor[...] = self._read_bytes(entry).view(tensor.dtype).reshape(entry.shape)
        elif tensor.is_cpu:
            import torch

            with torch.inference_mode():
                tensor.copy_(self._read(entry, as_torch=True))
        else:
            _copy_device_tensor(self._get_stream(), entry.offset, tensor, to_stream=False)

    def _get_stream(self) -> BlockStream:
        if self._stream is None:
            raise InvalidRequestError("the weights are closed", hint="Use them inside the open_weights context.")
        return self._stream

    def _close(self) -> None:
        self._stream = None


class WeightsSession(PoolSession):
    """A client's connection to the sidecar's pool of model weights.

    It runs one publish or fetch at a time, because each may have to replace the pool with a larger one. Weights that a caller is
    reading inside ``open_weights`` do not block other operations. They keep a replaced pool mapped until they are closed.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context, WorkerInfo(Role.STORE, f"unix:{context.socket_dir}", "weights", "", 0, _LAYOUT, _FINGERPRINT))
        self._lock = asyncio.Lock()
        self._control = ""
        self._min_blocks = 0
        self._published = ExitStack()  # Keeps the latest published weights from being evicted, so that only older versions are.
        self._published_handle: Handle | None = None
        self._opened: dict[ExitStack, tuple[Handle, Attachment]] = {}

    async def open_pool(self, socket_dir: Path) -> Path:
        rank = self.context.local_rank
        pool = await request_pool(
            socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.WEIGHTS, rank, rank, self._min_blocks * BLOCK_BYTES)
        )
        self._control = pool.control
        return socket_dir / pool.name

    async def publish(self, version: str, state_dict: Mapping[str, Array], events: Sequence[DeviceEvent]) -> str:
        entries, end = build_manifest(state_dict)
        manifest = np.frombuffer(json.dumps(entries).encode(), np.uint8)
        outline = encode_outline({name: TensorType(entry.dtype, entry.shape) for name, entry in entries.items()})
        handle = Handle(version, secrets.token_hex(16), end, end + len(manifest), (), outline)
        contents = {entry.offset: state_dict[name] for name, entry in entries.items() if entry.nbytes} | {end: manifest}
        async with self._lock:
            # Ask for a pool of at least twice the size of these weights, so that their next version fits beside them.
            attachment = await self._make_room(handle, 2 * handle.num_blocks)
            with ExitStack() as stack:
                holds = [stack.enter_context(Hold(self.context.jobs, attachment, keys)) for keys in handle.list_segments()]
                for hold in holds:
                    await hold.reserve()
                stream = _join(attachment, holds)
                await run_blocking(partial(_for_each_tensor, partial(_write, stream), contents, events))
                for hold in holds:
                    await hold.seal()
                self._published.close()
                self._published = stack.pop_all()
                self._published_handle = handle
        return str(replace(handle, sources=(self._control,)))

    async def open(self, handle: Handle, stack: ExitStack) -> Weights:
        """Fetch the weights into the sidecar's pool, and return views of them that are valid until ``stack`` is closed.

        The caller must close ``stack`` on the event loop, even if this call fails.
        """
        async with self._lock:
            return await self._open(handle, stack)

    async def fetch(self, handle: Handle, state_dict: Mapping[str, Array], events: Sequence[DeviceEvent]) -> str:
        async with self._lock:
            with ExitStack() as stack:
                weights = await self._open(handle, stack)
                copying = asyncio.get_running_loop().run_in_executor(None, weights._copy_to, state_dict, events)
                # Finish copying into state_dict and report success even if the call's timeout expires meanwhile. The caller is
                # promised that a failed fetch changes no tensor, and the copy may already have overwritten some.
                await settle([copying])
                copying.result()
                return weights.handle

    async def _open(self, handle: Handle, stack: ExitStack) -> Weights:
        attachment = await self._make_room(handle)
        self._opened[stack] = handle, attachment
        stack.callback(self._opened.pop, stack)
        holds = [stack.enter_context(Hold(self.context.jobs, attachment, keys)) for keys in handle.list_segments()]
        await run_windowed(partial(self._fetch_segment, handle=handle, failures={}), holds)
        relayed = replace(handle, sources=tuple(dict.fromkeys((self._control, *handle.sources))))
        weights = Weights(relayed, _join(attachment, holds))
        stack.callback(weights._close)
        return weights

    async def _fetch_segment(self, hold: Hold, handle: Handle, failures: dict[str, str]) -> None:
        for source in (each for each in handle.sources if each not in failures):
            try:
                if len(await hold.lease(source)) == len(hold.keys):
                    return
                await hold.release()
                failures[source] = "it has restarted or replaced them with a later version"
            except KvferryError as error:
                failures[source] = f"{error.what}: {error.why}"
        why = "; ".join(f"{source}: {failure}" for source, failure in failures.items())
        raise PeerUnavailableError(f"cannot fetch the weights {handle.version}", why=why, hint="Retry with the latest handle.")

    async def _make_room(self, handle: Handle, min_blocks: int = 0) -> Attachment:
        """Attach to the sidecar's weights pool, and have it enlarged if the weights of ``handle`` do not fit.

        They must fit alongside the weights that this client has last published and those that it still has open.
        """
        held = (handle, self._published_handle, *(opened for opened, _ in self._opened.values()))
        self._min_blocks = max(min_blocks, sum({each.nonce: each.num_blocks for each in held if each is not None}.values()))
        attachment = await self.use()
        # The caller may still be reading weights that it opened before a reconnect. The sidecar considers their blocks free, and
        # could overwrite them if it reused that pool. Request one block more than that pool has, which forces the sidecar to
        # allocate a new one. The old memory stays mapped for the caller.
        lost = (earlier.attached.layout.blocks + 1 for _, earlier in self._opened.values() if earlier is not attachment)
        self._min_blocks = max([self._min_blocks, *lost])
        while attachment.attached.layout.blocks < self._min_blocks:
            await self.close()  # Detach, because the sidecar grows the pool only when the client attaches again.
            attachment = await self.use()
        return attachment


def _join(attachment: Attachment, holds: Sequence[Hold]) -> BlockStream:
    return BlockStream(attachment.arena.array, [block for hold in holds for block in hold.blocks], BLOCK_BYTES)


def _write(stream: BlockStream, offset: int, tensor: Array) -> None:
    if is_on_host(tensor):
        stream.copy(offset, to_bytes(tensor), to_stream=True)
    else:
        _copy_device_tensor(stream, offset, tensor, to_stream=True)


def _copy_device_tensor(stream: BlockStream, offset: int, tensor: Array, *, to_stream: bool) -> None:
    def copy_host(start: int, pinned: Bytes) -> None:
        stream.copy(offset + start, pinned, to_stream=to_stream)

    copy_device_tensor(tensor, copy_host, to_host=to_stream)


def _for_each_tensor(copy: Callable[[K, Array], None], tensors: Mapping[K, Array], events: Sequence[DeviceEvent]) -> None:
    """Wait for the device ``events``, and then call ``copy(key, tensor)`` for each of ``tensors`` on a thread pool."""

    def copy_on_device(key: K, tensor: Array) -> None:
        bind_thread(tensor)
        copy(key, tensor)

    wait_for(events)
    with ThreadPoolExecutor(count_threads(sum(tensor.nbytes for tensor in tensors.values()))) as threads:
        list(threads.map(copy_on_device, tensors, tensors.values()))
