"""Moves a state dict from a trainer process to this one by each method in turn, and verifies it."""

from __future__ import annotations

import json
import multiprocessing
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from itertools import product
from statistics import median
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.common.lifeline import die_with_parent
from kvferry.common.options import set_foreign_variables
from kvferry.errors import ConfigError, InternalError
from kvferry.workers.client import Client
from tests.benchmarks.weights.config import BenchWeightsConfig

try:
    import torch
    import torch.distributed as dist
except ModuleNotFoundError as missing:
    raise ConfigError("bench weights needs torch", hint="Install it: pip install 'kvferry[worker]'.") from missing

_SHAPES = [(1024, 1024), (256, 1024), (256, 1024), (1024, 1024), (3584, 1024), (3584, 1024), (1024, 3584), (1024,), (1024,)]
_METHODS = ("gloo", "fetch_weights", "open_weights")


def run(config: BenchWeightsConfig) -> int:
    """Run the benchmark. Raises InternalError if a method delivers wrong weights."""
    set_foreign_variables({"GLOO_SOCKET_IFNAME": "lo"})
    with tempfile.TemporaryDirectory() as folder:
        trainer = multiprocessing.get_context("spawn").Process(target=_train, args=(config, folder), daemon=True)
        trainer.start()
        with _join(config, folder, rank=1) as client:
            rates = _receive(config, client)
        trainer.join()
    if config.json:
        print(json.dumps({"path": str(config.path), "gbps": rates}, indent=2))
        return 0
    table = Table("method", "GB/s", "relative to gloo", box=box.SIMPLE)
    for method, rate in rates.items():
        table.add_row(method, f"{rate:.2f}", f"{rate / rates['gloo']:.2f}x")
    Console().print(table)
    return 0


def _train(config: BenchWeightsConfig, folder: str) -> None:
    die_with_parent()
    state = _make_state(config)
    with _join(config, folder, rank=0) as client:
        for step, method in enumerate(_METHODS * (config.rounds + 1)):
            _mark(state, step)
            dist.barrier()
            if method == "gloo":
                _broadcast(state)
            else:
                started = time.perf_counter()
                dist.broadcast_object_list([client.publish_weights(str(step), state), time.perf_counter() - started], 0)
            dist.barrier()


def _receive(config: BenchWeightsConfig, client: Client) -> dict[str, float]:
    """Return the median GB/s of each method, and of the trainer's publication."""
    expected = _make_state(config)
    state = _make_state(config)
    seconds: dict[str, list[float]] = defaultdict(list)
    for step, method in enumerate(_METHODS * (config.rounds + 1)):
        if step == len(_METHODS):  # The first round is the warm-up.
            seconds.clear()
        _mark(expected, step)
        for tensor in state.values():
            tensor.zero_()
        dist.barrier()
        message: list[Any] = [None, None]
        if method != "gloo":
            dist.broadcast_object_list(message, 0)
            seconds["publish_weights"].append(message[1])
        with ExitStack() as stack:
            received: Mapping[str, torch.Tensor] = state
            started = time.perf_counter()
            if method == "gloo":
                _broadcast(state)
            elif method == "fetch_weights":
                client.fetch_weights(message[0], state)
            else:
                received = dict(stack.enter_context(client.open_weights(message[0])))
            seconds[method].append(time.perf_counter() - started)
            if not all(torch.equal(received[name].view(torch.int64), each.view(torch.int64)) for name, each in expected.items()):
                raise InternalError(f"{method} delivered wrong weights")
        dist.barrier()
    nbytes = sum(tensor.nbytes for tensor in state.values())
    return {method: nbytes / median(each) / 1e9 for method, each in seconds.items()}


@contextmanager
def _join(config: BenchWeightsConfig, folder: str, rank: int) -> Iterator[Client]:
    dist.init_process_group("gloo", f"file://{folder}/group", timedelta(minutes=2), world_size=2, rank=rank)
    try:
        with Client(sidecar={"path": config.path}) as client:
            yield client
    finally:
        dist.destroy_process_group()


def _make_state(config: BenchWeightsConfig) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    tensors = [torch.rand(shape, generator=generator).bfloat16() for shape in _SHAPES]
    return {f"layers.{layer}.{index}": each + layer for layer, (index, each) in product(range(config.layers), enumerate(tensors))}


def _mark(state: Mapping[str, torch.Tensor], step: int) -> None:
    """Make every 64 KiB differ from the previous step's."""
    for tensor in state.values():
        tensor.view(-1)[::32768] = step


def _broadcast(state: Mapping[str, torch.Tensor]) -> None:
    started = [dist.broadcast(tensor, 0, async_op=True) for tensor in state.values()]
    for work in filter(None, started):
        work.wait()
