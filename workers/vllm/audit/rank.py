"""Sketches one rank's part of a prompt's KV."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.sketches import Part
from kvferry.workers.audit.keeper import WEIGHTS_CHANGED
from kvferry.workers.audit.projection import choose_blocks, project_blocks
from kvferry.workers.features import report_off
from kvferry.workers.vllm.audit.messages import RankSketch, SketchTask
from kvferry.workers.vllm.cache.rank import list_owned_caches, read_groups
from kvferry.workers.vllm.compat.audit import (
    count_draft_tokens,
    find_decoder,
    is_packed_for_cpu,
    mask_cpu_page,
    view_states,
)
from kvferry.workers.vllm.compat.caches import CacheGroup, is_latent, is_rearranged, is_state, read_cache_groups
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.groups import Group
from kvferry.workers.vllm.identity.fingerprint import has_plain_pages
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.topology import Topology

__all__ = ["RankSketcher"]

log = logging.getLogger(__name__)


class RankSketcher:
    """Reads the cache on the engine's thread and stream, so it sees what the step's kernels have written.

    Attributes:
        tasks: Those of the current step.
    """

    def __init__(
        self,
        engine: VllmConfig,
        config: KVCacheConfig,
        caches: Mapping[str, torch.Tensor],
        topology: Topology,
        weights: WeightWatcher,
    ) -> None:
        self.tasks: Sequence[SketchTask] = ()
        self._engine = engine
        self._config = config
        self._caches = caches
        self._topology = topology
        self._weights = weights
        self._done: list[RankSketch] = []
        if is_rearranged(read_cache_groups(config)):
            report_off(OptionalFeature.AUDITS, "HiSparse rearranges the KV cache", is_expected=True)

    def sketch(self) -> None:
        """Run the step's tasks after its forward pass. If there are any, this waits for the device."""
        tasks, self.tasks = self.tasks, ()
        for task in tasks:
            identity, adapters = self._weights.report.identity, self._weights.adapters
            adapter = "" if task.adapter is None else adapters and adapters.identify(task.adapter)
            parts, obstacle = tuple[Part, ...](), WEIGHTS_CHANGED if adapter is None else ""
            try:
                parts = tuple(self._sketch_layers(task))
            except Exception as error:  # An audit must not end the engine, for example if the device has no memory left.
                log.exception("could not sketch a prompt's KV")
                obstacle = f"rank {self._topology.rank} could not sketch the KV: {type(error).__name__}"
            self._done.append(RankSketch(task.id, task.number, self._topology.rank, f"{identity} {adapter}", parts, obstacle))

    def take_sketches(self) -> tuple[RankSketch, ...]:
        done, self._done = tuple(self._done), []
        return done

    def _sketch_layers(self, task: SketchTask) -> Iterator[Part]:
        groups, owned = read_cache_groups(self._config), list_owned_caches(self._config, self._caches)
        members = read_groups(self._config, self._topology.dcp_size).members
        for group, blocks, table in () if is_rearranged(groups) else zip(groups, members, task.tables, strict=True):
            for name in filter(owned.__contains__, group.specs):
                # The axes are blocks, kernel blocks, heads, tokens and content.
                cache = torch.unflatten(owned[name], 0, (group.num_blocks, -1))
                if is_state(group.specs[name]):
                    yield from self._sketch_states(task, name, group, cache, table)
                elif not (blocks.is_ring or group.is_replayed):  # vLLM rebuilds those, and not exactly.
                    yield from self._sketch_pages(task, name, group, blocks, cache, table)

    def _sketch_states(
        self, task: SketchTask, name: str, group: CacheGroup, cache: torch.Tensor, table: Sequence[int]
    ) -> Iterator[Part]:
        size, rank = group.blocks.block_tokens, self._topology.rank
        position = (task.num_tokens - 1) // size
        states = {} if task.has_drafts else view_states(self._engine, group.specs[name], cache[table[position]])
        for number, state in states.items():
            values = project_blocks(lambda _: state.reshape(1, 1, -1), (position,), state.numel())  # noqa: B023 - called at once
            yield Part(name, f"state {number}", rank, rank, size, (position,), values)

    def _sketch_pages(
        self, task: SketchTask, name: str, group: CacheGroup, blocks: Group, cache: torch.Tensor, table: Sequence[int]
    ) -> Iterator[Part]:
        spec, module = group.specs[name], self._engine.compilation_config.static_forward_context[name]
        size, (_, num_kernel_blocks, num_heads, num_rows, _) = blocks.block_tokens, cache.shape
        # A drafter's KV for the last tokens depends on the sampled ones.
        first, end = max(0, task.num_tokens + 1 - blocks.window) if blocks.window else 0, task.num_tokens
        first, end = end - end % blocks.chunk if blocks.chunk else first, end - count_draft_tokens(self._engine)
        is_plain, is_cpu = has_plain_pages(module), is_packed_for_cpu(module)
        can_mask = is_plain and num_kernel_blocks * num_rows == size  # Otherwise it is unknown which bytes a token has.
        span = range(first // size, -(-end // size)) if can_mask else range(-(-first // size), end // size)
        if (decode := find_decoder(self._engine, spec, cache)) is None or first >= end or not span:
            return
        tensors = ("pages",) if not is_plain else ("latent",) if is_latent(spec) else ("keys", "values")

        def read(positions: Sequence[int]) -> torch.Tensor:
            ids = torch.tensor([table[position] for position in positions], device=cache.device)
            pages = decode(cache.view(torch.uint8).index_select(0, ids)).transpose(1, 2).flatten(2, 3)
            for page, position in zip(pages, positions, strict=True):
                valid = range(max(0, first - position * size), min(size, end - position * size))
                if len(valid) < size:
                    _clear_other_tokens(page, valid, module if is_cpu else None, cache[0])
            if is_cpu:  # A head has all its keys, and then all its values.
                return pages.reshape(len(positions), num_heads, len(tensors), -1)
            return torch.unflatten(pages, -1, (len(tensors), -1)).transpose(2, 3).flatten(3)

        positions, rank = choose_blocks(span, task.seed), self._topology.rank
        values = project_blocks(read, positions, cache[0].numel())
        for index, tensor in enumerate(tensors):
            yield Part(name, tensor, rank, rank * num_heads, size, positions, values[:, :, index].copy())


def _clear_other_tokens(page: torch.Tensor, valid: range, cpu_layer: Any, block: torch.Tensor) -> None:
    """Zero what earlier requests have left in the copy ``[heads, tokens, content]`` of a page."""
    if cpu_layer is not None:
        page.masked_fill_(~mask_cpu_page(cpu_layer, block, valid), 0)
    else:
        page[:, : valid.start] = page[:, valid.stop :] = 0
