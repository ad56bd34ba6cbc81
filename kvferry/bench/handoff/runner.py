"""Runs the rounds of one model on one path. All contenders start first, and then take turns."""

from __future__ import annotations

import contextlib
import itertools
import tempfile
from collections.abc import Iterator
from pathlib import Path

from kvferry.bench.handoff.baseline import importing_from
from kvferry.bench.handoff.config import BenchHandoffConfig, BenchModel, BenchPath
from kvferry.bench.handoff.instances import Instances
from kvferry.bench.handoff.nixl import PAUSES, NixlInstances
from kvferry.bench.handoff.pools import build_layout, count_blocks, size_batch
from kvferry.bench.handoff.raw import RawTransfers
from kvferry.bench.handoff.results import Case
from kvferry.bench.handoff.samples import BASELINE, KVFERRY, Contender, Dispatch
from kvferry.bench.transfer.contenders.registry import Impl, peer_impl
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.processes import PairError
from kvferry.errors import ConfigError, InternalError
from kvferry.layout import Layout
from kvferry.types import DevicePath
from kvferry.workers.device.slots import MIN_SLOTS

# CPython specializes code only after it has run 8 times.
_NUM_WARMUPS = 10


def measure(config: BenchHandoffConfig, model: BenchModel, path: BenchPath) -> dict[int, Case]:
    """Return the samples of each requested size. Sizes that round to the same blocks share them.

    Raises:
        InternalError: A kvferry process failed or transferred wrong bytes.
    """
    with tempfile.TemporaryDirectory(prefix="kvferry-bench-") as directory:
        try:
            with contextlib.ExitStack() as stack:
                cases = _Contest(config, model, path, Path(directory), stack).run()
        except (PairError, WrongBytesError) as error:
            why = explain_failure(error, Path(directory))
            raise InternalError(f"the benchmark failed on the {path.value} path", why=why) from error
    return {total: cases[count_blocks(model, total, config.ranks)] for total in config.totals}


def explain_failure(error: Exception, directory: Path) -> str:
    """Return the error's message, and the first failure in the logs in ``directory``."""
    logs = sorted(directory.glob("*.log")) + sorted(directory.glob("*/*.log"))
    lines = [line for log in logs for line in log.read_text(errors="replace").splitlines()]
    causes = [line for line in lines if "failed" in line or "Error: " in line]
    return "; ".join([str(error), *causes[:1]])


def estimate_pool_bytes(config: BenchHandoffConfig, model: BenchModel, path: BenchPath) -> int:
    """Return the memory that all KV caches and staging pools take together."""
    per_rank = 0
    for contender in _list_contenders(config, path):
        cache_bytes = _build_layout(config, model, contender).pool_bytes
        per_rank += min(cache_bytes, config.staging_bytes) if contender.has_device_cache else 0
        per_rank += 0 if contender.has_device_cache and path is BenchPath.NOOP else cache_bytes
    return per_rank * 2 * config.ranks


def _list_contenders(config: BenchHandoffConfig, path: BenchPath) -> list[Contender]:
    impls = (KVFERRY, BASELINE) if config.baseline else (KVFERRY,)
    direct = [Contender(KVFERRY, direct_path=each.value) for each in config.list_direct_paths(path)]
    return [*itertools.starmap(Contender, itertools.product(impls, config.staging_modes)), *direct]


def _list_sizes(config: BenchHandoffConfig, model: BenchModel) -> list[int]:
    return list(dict.fromkeys(count_blocks(model, total, config.ranks) for total in config.totals))


def _build_layout(config: BenchHandoffConfig, model: BenchModel, contender: Contender) -> Layout:
    layout = build_layout(model, _list_sizes(config, model), config.ranks, config.staging_bytes if contender.is_staged else 0)
    if contender.has_device_cache and config.staging_bytes < MIN_SLOTS * layout.block_bytes:
        why = f"{model.value} needs at least {MIN_SLOTS} blocks of {layout.block_bytes} bytes"
        raise ConfigError(f"--staging-bytes is too small: {config.staging_bytes}", why=why)
    return layout


class _Contest:
    """The running contenders, which ``stack`` stops.

    Raw transfers and NIXL use the caches of kvferry on its NIXL path, or else those of the first kvferry contender.
    """

    def __init__(
        self, config: BenchHandoffConfig, model: BenchModel, path: BenchPath, directory: Path, stack: contextlib.ExitStack
    ) -> None:
        self._config = config
        self._model = model
        self._path = path
        self._errors: dict[str, str] = {}
        self._instances = {
            contender: stack.enter_context(contextlib.closing(self._start(contender, directory)))
            for contender in _list_contenders(config, path)
        }
        on_nixl = self._instances.get(Contender(KVFERRY, direct_path=DevicePath.NIXL.value))
        self._first = first = on_nixl or next(iter(self._instances.values()))
        self._raw = stack.enter_context(contextlib.closing(RawTransfers(path, first, directory)))
        libraries = [] if path is BenchPath.NOOP else [Impl.KVFERRY, *map(peer_impl, config.peer)]
        libraries = [impl for impl in libraries if path.data_path in impl.paths]
        self._raw_impls = libraries if config.ranks == 1 else []
        self._nixl: NixlInstances | None = None
        if Impl.NIXL_TUNED in libraries:
            with self._dropping_on_failure(*PAUSES):
                self._nixl = NixlInstances(path.data_path, first.layout, first.caches, directory)
                stack.callback(self._nixl.close)

    def run(self) -> dict[int, Case]:
        """Return the samples by the number of blocks in a hand-off."""
        cases = {size: self._create_case(size) for size in _list_sizes(self._config, self._model)}
        for instances, size in itertools.product(self._instances.values(), [max(cases), *[min(cases)] * _NUM_WARMUPS]):
            with instances.pools.transferring(size) as (tables,):
                instances.hand_off(tables, Dispatch.SEQUENTIAL)
        for size in {max(cases), min(cases)}:
            self._run_libraries(size, self._create_case(size))
        contenders = list(self._instances.items())
        for number, (size, case) in itertools.product(range(self._config.rounds), cases.items()):
            first = number % len(contenders)  # The first to run after a change of size can be slower, so they take turns.
            rotated = contenders[first:] + contenders[:first]
            for dispatch, (contender, instances) in itertools.product(Dispatch, rotated):
                num_handoffs = size_batch(self._model, size) if dispatch is Dispatch.SEQUENTIAL else 1
                with instances.pools.transferring(size, num_handoffs) as batch:
                    case.handoffs[contender, dispatch].append(instances.measure(batch, dispatch))
            self._run_libraries(size, case)
        return cases

    def _start(self, contender: Contender, directory: Path) -> Instances:
        directory /= str(contender).replace(" ", "-")
        directory.mkdir()
        layout = _build_layout(self._config, self._model, contender)
        checkout = self._config.baseline if contender.impl == BASELINE else None
        with importing_from(checkout) if checkout else contextlib.nullcontext():
            return Instances(self._config, self._path, layout, directory, contender)

    def _create_case(self, num_blocks: int) -> Case:
        total = num_blocks * self._first.layout.block_bytes * self._config.ranks
        return Case(self._model, self._path, self._config.ranks, total, self._errors)

    def _run_libraries(self, num_blocks: int, case: Case) -> None:
        for impl in self._raw_impls:
            if impl.value not in self._errors:
                with self._dropping_on_failure(impl.value) if impl.is_peer else contextlib.nullcontext():
                    case.raw_seconds[impl.value].append(self._raw.measure(impl, num_blocks))
        for name, pause in PAUSES.items():
            if self._nixl and name not in self._errors:
                num_handoffs = size_batch(self._model, num_blocks)
                with self._dropping_on_failure(*PAUSES), self._first.pools.transferring(num_blocks, num_handoffs) as batch:
                    case.handoffs[Contender(name), Dispatch.SEQUENTIAL].append(self._nixl.measure(batch, pause))

    @contextlib.contextmanager
    def _dropping_on_failure(self, *names: str) -> Iterator[None]:
        """Record the failure of a third-party library, so that the other contenders can go on."""
        try:
            yield
        except (PairError, WrongBytesError) as error:
            self._errors.update(dict.fromkeys(names, str(error)))
            if self._nixl and names == tuple(PAUSES):
                self._nixl.close()  # A rank that still polls would slow the others down.
