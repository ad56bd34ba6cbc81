"""The half of the connector that lives in vLLM's worker: the engine's KV storage in the daemon's arena, and its pages' ways."""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch

from kvferry import logs
from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.attachment import Attachment
from kvferry.workers.vllm.carrier import Carrier, Ended
from kvferry.workers.vllm.cores import Cores
from kvferry.workers.vllm.events import Change
from kvferry.workers.vllm.identity.digest import Field, with_field
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from kvferry.workers.vllm.identity.hooks import find_caller
from kvferry.workers.vllm.identity.ranks import WeightView
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.mirror import Mirror
from kvferry.workers.vllm.orders import Load, Orders, Prompt
from kvferry.workers.vllm.parts import parts_of
from kvferry.workers.vllm.prefixes import StoreOrders
from kvferry.workers.vllm.prompt_store import NOTHING_FETCHED, PromptStore
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.views import View, layout_of

if TYPE_CHECKING:
    from vllm.config import VllmConfig

__all__ = ["WorkerSide"]

log = logging.getLogger(__name__)

_ROLES = {"kv_producer": Role.PREFILL, "kv_consumer": Role.DECODE, "kv_both": Role.BOTH}


class WorkerSide:
    """The KV cache of one ``rank`` of an engine, which lies in the arena of its daemon while there is one.

    ``groups``: the names of the layers of each; ``on_gpu``: it stays where it is, and a mirror of it lies there (``mirror.py``);
    ``has_events``: somebody wants to know what is stored (``events.py``).

    carrier: its hand-offs. Where the settings name a store, its prompts are kept there. Raises LayoutMismatchError for a KV cache
    that no layout describes, ConfigError for an address that cannot be had.
    """

    def __init__(
        self,
        settings: Settings,
        engine: VllmConfig,
        rank: int,
        kv_caches: dict[str, torch.Tensor],
        groups: Sequence[Collection[str]],
        *,
        on_gpu: bool,
        has_events: bool,
    ) -> None:
        layers = engine.compilation_config.static_forward_context
        self._mirror = Mirror(kv_caches, groups, engine.cache_config.block_size) if on_gpu else None
        if self._mirror is not None:
            kv_caches = self._mirror.host
            self._views = [*kv_caches.values()]
        else:
            self._views = [*kv_caches.values(), *(layers[name].kv_cache for name in kv_caches)]
        self._groups = {name: number for number, group in enumerate(groups) for name in group}
        self._layers = {name: number for number, name in enumerate(name for name in kv_caches if name in self._groups)}
        self.rank = rank
        views = [[kv_caches[name] for name in kv_caches if name in group] for group in groups]
        self._layout = _layout(views, engine, rank)
        settings = settings.of_rank(rank)
        parts = parts_of(rank, self._layout.tp_size, settings.most_ranks)
        self.weights = WeightWatcher(_find_worker(), rank, settings.weight_version)
        self._identity = self.weights.report.identity
        checkpoints, attention = self.weights.checkpoints, [layers[name] for name in kv_caches]
        base = replace(checkpoints.config, revision=self.weights.revision)
        self._fingerprint = build_fingerprint(base, engine, self._layout, attention, parts, groups)
        self._store_fingerprint = build_fingerprint(base, engine, self._layout, attention)
        info = _describe(engine, checkpoints.directory, parts.layout(self._layout), self._fingerprint)
        self.carrier = Carrier(settings, info, parts, [*map(len, views)])
        self.carrier.start()
        self._copying = threading.Lock()  # held while it moves, or pages go to the store or come from there
        self._store: PromptStore | None = None
        if settings.store_dir is not None:
            of_store = replace(
                info, role=Role.STORE, target=self.carrier.address, layout=self._layout, fingerprint=self._store_fingerprint
            )
            self._store = PromptStore(settings.store_dir, of_store, self.carrier.loop, self._copying, follows=has_events)
            with self._copying:
                self._store.use(_memory(self._views[0]))
        self._attachment: Attachment | None = None  # in whose memory it lies
        self._is_idle = False  # the step that has begun
        self._cores = Cores()
        self._follow()

    def close(self) -> None:
        """Leave the daemons, which give up what they did for this engine."""
        if self._store is not None:
            self._store.close()
        self.carrier.close()

    def prepare(self, orders: Orders, view: WeightView) -> Orders:
        """Check a step's orders against the weights that will compute it, and return the orders to carry out.

        If the scheduler planned the step before it knew of a weight update, its hand-offs and store accesses fail.
        """
        is_current = self.weights.refresh(view)
        if not is_current:
            self._follow_weights()
            if self._store is not None:
                self._store.refuse(orders.stored)
                orders = replace(orders, stored=StoreOrders(over=orders.stored.over))
        if not (orders.prompts or orders.loads):
            return orders
        prompts = tuple(replace(prompt, digest=self._complete_digest(prompt, is_current)) for prompt in orders.prompts)
        loads = tuple(replace(load, digest=self._complete_digest(load, is_current)) for load in orders.loads)
        return replace(orders, prompts=prompts, loads=loads)

    def begin(self, orders: Orders, *, is_idle: bool) -> None:
        """A step begins. Prompts that others have are brought to blocks that it does not use, or reads layer by layer.

        ``is_idle``: it computes nothing.
        """
        self._is_idle = is_idle
        if not is_idle:
            self._cores.work()
        self._follow()
        if self._mirror is not None:
            self._mirror.begin(orders)
        self.carrier.begin(orders)
        if orders.asked:
            self.carrier.ask(orders.asked)
        if orders.loads:
            self.carrier.load(orders.loads)
        if self._store is not None:
            self._store.let_go(orders.stored.over)
            self._store.find(orders.stored.finds)
            self._store.fetch(orders.stored.fetches)

    def wait_for_layer(self, name: str) -> None:
        """The step is about to read that layer, of which another engine may bring a part."""
        if self.carrier.beginning and name in self._layers:
            self.carrier.wait_for_layers(self._layers[name] + 1)

    def layer_written(self, name: str) -> None:
        """That layer of the step is in the blocks of its group. One that has no KV of its own is in none."""
        group = self._groups.get(name)
        if group is not None and self._mirror is None:  # there they are when the step is over
            self.carrier.layer_written(group)

    def end(self, orders: Orders) -> None:
        """The step is over, and its blocks are filled."""
        if self._mirror is not None:
            self._mirror.end(orders)
        self.carrier.end()
        if self._store is not None:
            self._store.keep(orders.stored.keeps)

    def take_ended(self, finished: Collection[str]) -> tuple[Ended, int]:
        """As the carrier's, with what has come from the store; and how many prompts that is. An idle step waits for news."""
        if self._is_idle:
            if self._mirror is None:
                self._cores.rest()
            self.carrier.wait_for_prompts()
            if self._store is not None and self._mirror is None:  # on GPUs answers wait for idle steps, and others follow
                self._store.settle()
        ended = self.carrier.take_ended(finished)
        fetched = self._store.take_fetched() if self._store is not None else NOTHING_FETCHED
        ended = replace(ended, received=ended.received | fetched.requests, failed=ended.failed | fetched.lost)
        if self._mirror is not None:
            self._mirror.ended(ended.sent | ended.received, ended.received - ended.failed)
        return ended, len(fetched.requests - fetched.lost)

    def take_found(self) -> dict[RequestId, int | None]:
        """As the store's."""
        return self._store.take_found() if self._store is not None else {}

    def take_changes(self) -> tuple[Change, ...]:
        """As the store's."""
        return self._store.take_changes() if self._store is not None else ()

    def _complete_digest(self, order: Prompt | Load, is_current: bool) -> bytes:
        if not is_current:
            return with_field(order.digest, Field.WEIGHTS, None)
        if order.adapter is None:
            return order.digest
        adapters = self.weights.adapters
        return with_field(order.digest, Field.ADAPTER, None if adapters is None else adapters.identify(order.adapter))

    def _follow_weights(self) -> None:
        """Make the sidecars see this rank as they would after a restart on its current weights."""
        identity, revision = self.weights.report.identity, self.weights.revision
        if identity == self._identity:
            return
        self._identity = identity
        if revision != self._fingerprint.revision:
            self._fingerprint = replace(self._fingerprint, revision=revision)
            self.carrier.change_fingerprint(self._fingerprint)
        if self._store is not None:
            self._store.change_weights(replace(self._store_fingerprint, revision=revision))

    def _follow(self) -> None:
        """Move to the memory of the daemon that is there now, or to our own: one that is lost may still write to its memory."""
        attachment, size = self.carrier.tie.daemon(), self._layout.pool_bytes
        if attachment is self._attachment:
            return
        memory = torch.from_numpy(attachment.arena.array[:size]) if attachment else torch.empty(size, dtype=torch.uint8)
        with self._copying:
            _move(self._views, memory, None if self._mirror is None else self._mirror.crossing)
            if self._store is not None:
                self._store.use(memory.numpy())
        self._attachment = attachment
        self.carrier.tie.use(attachment)
        where = "the daemon's arena" if attachment else "the engine's private memory"
        what = "KV cache" if self._mirror is None else "host staging buffer"
        log.info("moved the %s to %s: %s", what, where, logs.shown(blocks=self._layout.blocks, bytes=size))


def _layout(groups: list[list[torch.Tensor]], engine: VllmConfig, rank: int) -> Layout:
    tensors = [tensor for group in groups for tensor in group]
    storages = {tensor.untyped_storage().data_ptr() for tensor in tensors}
    dtype = str(tensors[0].dtype).removeprefix("torch.")
    if len(storages) != 1 or dtype not in {known.value for known in DType}:
        why = f"it is {dtype} in {len(storages)} allocations; one allocation of a 16- or 32-bit float type is required"
        raise LayoutMismatchError("unsupported KV cache layout", where=Where(stage=Stage.ATTACH), why=why)
    latent, ranks = engine.model_config.use_mla, engine.parallel_config.tensor_parallel_size
    copies = ranks if latent else max(1, ranks // engine.model_config.get_total_num_kv_heads())
    layout = layout_of([[_view(tensor) for tensor in group] for group in groups], DType(dtype), latent=latent)
    if layout.block_tokens != engine.cache_config.block_size:
        why = f"the kernel's block size is {layout.block_tokens}, but the scheduler's is {engine.cache_config.block_size}"
        hint = "Set --block-size to the attention kernel's block size."
        raise LayoutMismatchError("unsupported KV cache layout", where=Where(stage=Stage.ATTACH), why=why, hint=hint)
    return replace(layout, tp_rank=rank, tp_size=ranks, head_copies=copies)


def _view(tensor: torch.Tensor) -> View:
    item = tensor.itemsize
    return View(int(tensor.storage_offset()) * item, tuple(tensor.shape), tuple(stride * item for stride in tensor.stride()))


def _memory(tensor: torch.Tensor) -> npt.NDArray[np.uint8]:
    """All bytes of the storage that it is a view of."""
    return torch.empty(0, dtype=torch.uint8).set_(tensor.untyped_storage()).numpy()


def _move(tensors: Iterable[torch.Tensor], arena: torch.Tensor, blocks: list[BlockId] | None) -> None:
    """Let ``tensors``, which share one storage, be the same views of ``arena``, with the same content, or that of ``blocks``."""
    copied: set[int] = set()
    some = slice(None) if blocks is None else torch.tensor(blocks, dtype=torch.long)
    with torch.inference_mode():
        for tensor in {id(tensor): tensor for tensor in tensors}.values():
            here = tensor.detach()
            tensor.set_(arena.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride())
            offset = int(tensor.storage_offset())
            if offset not in copied:  # layers of different groups lie in the same place
                tensor[some] = here[some]
            copied.add(offset)


def _describe(engine: VllmConfig, model_dir: Path, layout: Layout, fingerprint: Fingerprint) -> WorkerInfo:
    """Return what a rank announces to its sidecar."""
    model = engine.model_config
    return WorkerInfo(
        role=_ROLES[engine.kv_transfer_config.kv_role],
        target="",
        model=model.served_model_name or model.model,
        model_dir=str(model_dir),
        context=model.max_model_len,
        layout=layout,
        fingerprint=fingerprint,
    )


def _find_worker() -> Any:
    from vllm.v1.worker.worker_base import WorkerBase

    return find_caller(WorkerBase)
