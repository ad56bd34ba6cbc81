"""The process that stands in for one engine rank. It runs the commands of ``ranks`` on a ``Client`` with an embedded sidecar."""

from __future__ import annotations

import gc
import importlib
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from kvferry.cli.checks.device_paths.verdict import Engine, Failure, Fault
from kvferry.common.lifeline import die_with_parent
from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.types import DevicePath, Path
from kvferry.workers.client.api import Client
from kvferry.workers.client.handoff.direct_cache import BlocksHeldError
from kvferry.workers.client.memory.arrays import Array
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.device.pages import Bytes

# One rank of Llama-70B at TP8 has one KV head of 128 16-bit values.
_NUM_LAYERS = 80
_HEAD_BYTES = 256
_BLOCK_TOKENS = {Engine.VLLM: 16, Engine.SGLANG: 64}
_CARRIERS = {DevicePath.RDMA: Path.RDMA_DIRECT, DevicePath.NIXL: Path.NIXL}
_BACKGROUND = 0xA5
_CORRUPT_HINT = "Do not use this path or auto. Report the output of this command with --json."


class Rank:
    """A cache of twice the prompt's size on the GPU ``gpu``, or in host memory if that is None, registered for ``path``.

    A round is :meth:`prepare`, :meth:`transfer` and :meth:`verify`.
    """

    def __init__(
        self, stack: ExitStack, gpu: int | None, engine: Engine, path: DevicePath, num_tokens: int, sidecar: Mapping[str, str]
    ) -> None:
        block_tokens = _BLOCK_TOKENS[engine]
        self._path = path
        self._num_blocks = -(-num_tokens // block_tokens)
        self._torch: Any = None if gpu is None else _open_gpu(gpu, engine)
        num_slots = 2 * self._num_blocks
        page = (block_tokens, 1, _HEAD_BYTES)
        if engine is Engine.VLLM:  # One block-major allocation.
            whole = self._upload(np.zeros((num_slots, _NUM_LAYERS, 2, *page), np.uint8))
            if gpu is not None and path is DevicePath.NIXL:
                whole = _move_to_fabric_memory(whole)
            layers = [[whole[:, layer, 0], whole[:, layer, 1]] for layer in range(_NUM_LAYERS)]
        else:
            layers = [[self._upload(np.zeros((num_slots, *page), np.uint8)) for _ in range(2)] for _ in range(_NUM_LAYERS)]
        self._tensors = [tensor for layer in layers for tensor in layer]
        spec = KVSpec("doctor", layers=_NUM_LAYERS, heads=1, head_dim=_HEAD_BYTES, dtype="uint8", block_tokens=block_tokens)
        client = stack.enter_context(Client(spec, sidecar=sidecar))
        self._cache = client.register(layers, device_path=path.value)

    def get_address(self) -> tuple[int, int]:
        """Return the sidecar's port, and the number of blocks in this rank's largest segment."""
        sidecar, _, max_blocks = self._cache.address.split("/")
        return int(sidecar.rpartition(":")[2]), int(max_blocks)

    def prepare(self, seed: int, source: str) -> None:
        """Choose scattered blocks. The sender, which has no ``source``, fills them with the payload of ``seed``."""
        self._seed = seed
        self._source = source
        self._blocks = np.random.default_rng([seed, bool(source)]).permutation(2 * self._num_blocks)[: self._num_blocks]
        for tensor, content in zip(self._tensors, self._generate(has_payload=not source), strict=True):
            tensor[...] = self._upload(content)
        if self._torch is not None:
            self._torch.accelerator.synchronize()

    def transfer(self, seconds: float) -> tuple[float, str, str] | Failure | None:
        """Run the hand-off. The receiver returns its bytes per second, the path in its reports, and their detail."""
        name = f"doctor-{self._seed}"
        began = time.perf_counter()
        if not self._source:
            outgoing = self._cache.send(name, self._num_blocks, timeout=seconds)
            outgoing.write(self._blocks)
            outgoing.result()
            return None
        reports = self._cache.receive(name, self._blocks, self._source, timeout=seconds).result()
        rate = sum(tensor.nbytes for tensor in self._tensors) / 2 / (time.perf_counter() - began)
        paths = {report.path for report in reports}
        detail = max(report.detail for report in reports)
        carrier = " and ".join(sorted(path.value for path in paths))
        if self._path in _CARRIERS and paths != {_CARRIERS[self._path]}:
            return Failure(Fault.UNAVAILABLE, "; ".join(filter(None, [f"the bytes went over {carrier} instead", detail])))
        return rate, carrier, detail

    def verify(self) -> Failure | None:
        """Check every byte of the cache: the blocks of the hand-off, and that no other block has changed."""
        num_wrong = np.zeros(2 * self._num_blocks, np.int64)
        for tensor, content in zip(self._tensors, self._generate(has_payload=True), strict=True):
            found = tensor if self._torch is None else tensor.cpu().numpy()
            if not np.array_equal(found, content):
                num_wrong += np.count_nonzero(found != content, axis=(1, 2, 3))
        if not num_wrong.any():
            return None
        inside = int(num_wrong[self._blocks].sum())
        why = f"{inside} bytes are wrong in the hand-off's blocks, and {int(num_wrong.sum()) - inside} have changed in others"
        return Failure(Fault.CORRUPT, why, _CORRUPT_HINT)

    def _generate(self, *, has_payload: bool) -> Iterator[Bytes]:
        """Yield the content of each tensor. The raw stream of PCG64 is the same in all numpy versions."""
        stream = np.random.PCG64(self._seed)
        shape = tuple(self._tensors[0].shape)
        for _ in self._tensors:
            content = np.full(shape, _BACKGROUND, np.uint8)
            if has_payload:
                content[self._blocks] = stream.random_raw(content.nbytes // 16).view(np.uint8).reshape(-1, *shape[1:])
            yield content

    def _upload(self, array: Bytes) -> Array:
        return array if self._torch is None else self._torch.from_numpy(array).to(self._torch.accelerator.current_accelerator())


def _open_gpu(index: int, engine: Engine) -> Any:
    import torch

    torch.accelerator.set_device_index(index)
    torch.accelerator.empty_cache()  # Otherwise the tensors would be carved out of the previous cache's allocation.
    if engine is Engine.VLLM:
        with suppress(ImportError):
            importlib.import_module("vllm._custom_ops")  # Test the copy kernel that the connector will use.
    return torch


def _explain(error: Exception) -> Failure:
    cause = error.error if isinstance(error, BlocksHeldError) else error
    if not isinstance(cause, KvferryError):
        return Failure(Fault.CRASHED, f"{type(error).__name__}: {error}")
    fault = Fault.HUNG if isinstance(error, BlocksHeldError | DeadlineExceededError) else Fault.UNAVAILABLE
    return Failure(fault, "; ".join(filter(None, (cause.what, cause.why))), cause.hint)


def serve(connection: Connection[Any, Any]) -> None:
    """Answer each ``(method, arguments)`` with its result or a Failure, until the connection closes."""
    rank: Rank | None = None
    with ExitStack() as stack, suppress(EOFError):
        while True:
            method, arguments = connection.recv()
            result: object = None
            try:
                if method == "open":
                    rank = Rank(stack, *arguments)
                    result = rank.get_address()
                elif method == "close":
                    stack.close()
                    rank = None
                    gc.collect()  # The next cache needs the memory.
                else:
                    result = getattr(rank, method)(*arguments)
            except Exception as error:  # noqa: BLE001 - drivers raise anything, and the doctor reports it
                result = _explain(error)
            connection.send(result)


if __name__ == "__main__":
    die_with_parent(signal.SIGKILL)
    serve(Connection(int(sys.argv[1])))


def _move_to_fabric_memory(cache: Any) -> Any:
    """Return an array like ``cache`` in memory with a fabric handle if the host allows that, as vLLM allocates for NIXL."""
    from kvferry.workers.device.cuda_driver import allocate_virtual, load_driver

    try:
        fabric = load_driver().CUmemAllocationHandleType.CU_MEM_HANDLE_TYPE_FABRIC
        return allocate_virtual(cache.device, cache.nbytes, int(fabric)).view(cache.shape)
    except RuntimeError:
        return cache
