"""The code that prefill and decode ranks share: registering KV pools, sleeping while idle, and polling or failing a transfer."""

from __future__ import annotations

import ctypes
import logging
import math
import os
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar, NoReturn, TypeVar

import zmq

from kvferry.common.values import parse_enum, parse_size
from kvferry.errors import ConfigError, KvferryError, LayoutMismatchError
from kvferry.types import DevicePath, Role
from kvferry.workers.client import Client, Engine, PagedCache
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.routes import Routes
from kvferry.workers.sglang.cache.description import CacheDescription, describe_cache, describe_target
from kvferry.workers.sglang.cache.pools import check_options
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.disaggregation import (
    ABORT_REASON_REQUEST,
    BaseKVManager,
    KVPoll,
    KVTransferError,
    envs,
    observe_transfers,
    run_when_idle,
)
from kvferry.workers.sglang.compat.runtime import (
    gather_stages,
    get_local_rank,
    get_parallel,
    get_serving,
    list_kv_settings,
    protect_routed_experts,
)
from kvferry.workers.sglang.handoff.pairing import Pairing, Position
from kvferry.workers.sglang.handoff.writer import PageWriter
from kvferry.workers.sglang.identity.weights import get_identity
from kvferry.workers.sglang.request.inputs import Inputs, describe_inputs
from kvferry.workers.sglang.request.tracker import ComputationTracker, get_tracker
from kvferry.workers.sglang.sidecar.managed import ensure_sidecar

log = logging.getLogger(__name__)

PADDING_PAGE = (0,)
"""SGLang's page 0, which it never allocates to a request, and which serves as the dummy payload of a hand-off without KV.

If the decode instance has cached the whole prompt, it still needs the first token, and a hand-off sends that only along with a
page.
"""

_ATTACH_SECONDS = 120.0
_MAX_HTTP_CALLS = 16
# A sidecar serves one cache for each local rank, so a second cache takes a number that no real rank has.
_TARGET_RANK_OFFSET = 1000

J = TypeVar("J", bound=Job[Any])

# An idle scheduler sleeps only this long if work can arrive without waking it, such as from another rank or from HiCache.
_SHORT_MILLISECONDS = 2
_LONG_MILLISECONDS = 50


def count_requests(scheduler: Any) -> int:
    return sum(map(len, scheduler.request_lists().values()))


class IdleWaiter:
    """Lets a scheduler sleep in ``on_idle`` while it only waits for hand-offs, or with ``--sleep-on-idle`` for new requests.

    SGLang busy-polls pending transfers, which would take a core and the GIL from the threads that move them.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._pending: set[Job[Any]] = set()
        self._wakeup = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poller = zmq.Poller()
        inputs = scheduler.idle_sleeper.poller.sockets if hasattr(scheduler.idle_sleeper, "poller") else []
        for source, events in [(self._wakeup, zmq.POLLIN), *inputs]:
            self._poller.register(source, events)
        is_alone = get_parallel().tp_size == get_parallel().pp_size == 1
        self._sees_all_work = bool(inputs) and is_alone and not scheduler.enable_hierarchical_cache
        run_when_idle(scheduler, self._wait)

    def watch(self, job: J) -> J:
        """Let SGLang's idle scheduler sleep instead of busy-polling the hand-off ``job``.

        The scheduler is woken when success or failure is known, and when the job ends, which can be later if it has failed.
        """

        def wake(_: object) -> None:
            if job.done():
                self._pending.discard(job)
            os.eventfd_write(self._wakeup, 1)

        self._pending.add(job)
        for future in {job.outcome, job.future}:
            future.add_done_callback(wake)
        return job

    def _wait(self) -> None:
        if self._pending:
            only_waits = self._sees_all_work and len(self._pending) >= count_requests(self._scheduler)
            self._poller.poll(_LONG_MILLISECONDS if only_waits else _SHORT_MILLISECONDS)
            with suppress(BlockingIOError):
                os.eventfd_read(self._wakeup)


class Manager(BaseKVManager):
    """One rank's registered KV cache. ``queue`` is SGLang's prefill bootstrap queue or decode preallocation queue.

    Attributes:
        target_cache: The same memory without the draft model's, for hand-offs from prefill instances that have none. Only a
            decode rank with an EAGLE or MTP drafter has it. Other drafters cannot work without the prompt's draft KV.
    """

    role: ClassVar[Role]
    target_cache: PagedCache | None = None
    _num_target_shards = 0

    def __init__(self, queue: Any, args: Any, *_: object) -> None:
        parallel = get_parallel()
        scheduler = queue.scheduler
        check_options(queue)
        self.position = Position(parallel.pp_rank, parallel.attn_cp_rank, parallel.attn_tp_rank)
        self.sizes = Position(parallel.pp_size, parallel.attn_cp_size, parallel.attn_tp_size)
        self.kv_args = args
        self.device_path = _read_device_path()
        self._queue = queue
        if self.device_path is not DevicePath.STAGED:
            require_core(Place.DIRECT_PATH)
        protect_routed_experts()
        self.identity = get_identity()
        self.timeout = envs.SGLANG_DISAGGREGATION_WAITING_TIMEOUT.get()
        self.executor = ThreadPoolExecutor(_MAX_HTTP_CALLS, "kvferry-http")
        described = describe_cache(queue, args, self.identity.fingerprint)
        self.spec = described.spec
        self._groups = described.groups
        self._num_shards = described.num_shards
        self.rewrites_prefix = self._groups is not None and self._groups.rewrites_prefix
        if self._groups:
            log.info("handing off cache groups: %s", ", ".join(["kv", *(each.value for each in args.state_types)]))
        self.cache = self._attach(described)
        self.writer = PageWriter(open_device(scheduler.req_to_token_pool.req_to_token))
        # Each new background job passes through this function, which a feature may replace.
        self.watch: Callable[[J], J] = lambda job: job
        observe_transfers(queue, self.role, _bind_request)
        self._start()

    @property
    def has_groups(self) -> bool:
        return self._groups is not None

    @property
    def has_only_attention(self) -> bool:
        return self._groups is None or self._groups.has_only_attention

    def register_to_bootstrap(self) -> None:
        """Do nothing, because only prefill ranks register."""

    def deregister_buffer_to_engine(self) -> None:
        """Deregister the KV cache from RDMA and NIXL before SGLang frees it, or they would keep using the old memory."""
        for cache in filter(None, (self.cache, self.target_cache)):
            cache.unregister_memory(timeout=_ATTACH_SECONDS).result()

    def register_buffer_to_engine(self) -> None:
        for cache in filter(None, (self.cache, self.target_cache)):
            cache.register_memory(timeout=_ATTACH_SECONDS).result()

    def pair(self, name: str, prefill: Position, decode: Position, *, with_draft: bool = True) -> Pairing:
        """Decide which prefill ranks send to which decode ranks, given the two instances' parallel sizes.

        Raises LayoutMismatchError if the TP sizes differ and the model's KV or state cannot be resharded.
        """
        num_shards = self._num_shards if with_draft else self._num_target_shards
        if not num_shards and prefill.tp != decode.tp:
            why = f"the prefill instance has {prefill.tp} attention ranks and the decode instance has {decode.tp}"
            raise LayoutMismatchError("this model's state cannot be resharded", why=why, hint="Use the same --tp-size on both.")
        routes = Routes(math.gcd(num_shards, math.lcm(prefill.tp, decode.tp)), prefill.tp, decode.tp)
        return Pairing(routes, prefill, decode.pp, zlib.crc32(name.encode()))

    def list_other_blocks(self, state_indices: Sequence[Any] | None) -> list[Indices]:
        """Convert SGLang's ``state_indices`` into a request's block IDs for each extra cache, such as windows or Mamba states."""
        return self._groups.list_state_blocks(state_indices) if self._groups else []

    def view_aux(self, index: int) -> list[memoryview]:
        """Return a request's row in each of SGLang's metadata buffers, which hold the first token and its logprobs."""
        rows = zip(self.kv_args.aux_data_ptrs, self.kv_args.aux_item_lens, strict=True)
        return [memoryview((ctypes.c_ubyte * size).from_address(start + index * size)).cast("B") for start, size in rows if size]

    def _attach(self, whole: CacheDescription) -> PagedCache:
        """Register the cache with the sidecar. If a ``target_cache`` is needed, each gets half of the staging memory."""
        queue = self._queue
        has_draft_kv = any(gather_stages(queue.draft_token_to_kv_pool is not None or queue.draft_kv_ring is not None))
        engine = Engine(
            "sglang",
            self.role,
            get_serving().served_model_name,
            str(self.identity.model_dir),
            queue.scheduler.model_config.context_len,
            self._count_unfinished,
            kv_settings=list_kv_settings(has_draft_kv=has_draft_kv),
        )
        staging_bytes = _read_staging_bytes()
        is_draft_optional = has_draft_kv and self.role is Role.DECODE and queue.scheduler.spec_algorithm.is_eagle()
        if is_draft_optional and (target := describe_target(queue, self.kv_args, self.identity.fingerprint)):
            staging_bytes //= 2
            self._num_target_shards = target.num_shards
            self.target_cache = self._register(target, _TARGET_RANK_OFFSET + get_local_rank(), staging_bytes, engine)
            engine = replace(engine, target_format=self.target_cache.format)
        return self._register(whole, get_local_rank(), staging_bytes, engine)

    def _register(self, described: CacheDescription, local_rank: int, staging_bytes: int, engine: Engine) -> PagedCache:
        socket_dir = ensure_sidecar()
        log.info("attaching to the kvferry sidecar at %s", socket_dir)
        client = Client(described.spec, socket_dir, local_rank=local_rank)
        return client.register(
            described.arrays, staging_bytes=staging_bytes, device_path=self.device_path, engine=engine, timeout=_ATTACH_SECONDS
        )

    def _count_unfinished(self) -> int:
        return count_requests(self._queue.scheduler)

    def _start(self) -> None:
        raise NotImplementedError


class Transfer:
    """One rank's side of a request's hand-off. Scheduler thread only.

    The request's pages are free to reuse once this rank's background send or receive has stopped. On a failure, the scheduler
    blocks until then, which with host staging takes at most one device copy. An RDMA or NIXL receive may not stop while its
    sender is frozen, so SGLang defers the release of its pages instead.
    """

    # The hashes of the request's tokens and LoRA adapter. The KV manager sets them as soon as SGLang has created the transfer.
    inputs: Inputs
    # Records which weights computed the request's KV. It is set only if the request can be resumed on another instance.
    tracker: ComputationTracker | None = None

    _defers_release = False

    def __init__(self, bootstrap_room: int) -> None:
        self.bootstrap_room = bootstrap_room
        self.conclude_state: int | None = None
        self._name = str(bootstrap_room)
        self._job: Job[Any] | None = None
        self._failure: str | None = None

    def poll(self) -> int:
        if self.conclude_state is None:
            try:
                state = self._advance()
            except KvferryError as error:
                self._fail(str(error))
            else:
                self.conclude_state = state if state == KVPoll.Success else None
                return state
        return self.conclude_state or int(KVPoll.Failed)

    def abort(self) -> None:
        self._fail(ABORT_REASON_REQUEST)

    def interrupt(self, reason: str) -> None:
        """Fail with ``reason``, which SGLang does not take for an operator's abort."""
        self._fail(reason)

    def clear(self) -> None:
        if self.conclude_state is None:
            self._fail(None)
        # Block until the background transfer has stopped, because SGLang is about to free the request's KV pages. This returns at
        # once if SGLang has already put off freeing them until the transfer's end.
        if self._job is not None:
            wait([self._job.future])

    def failed_by_requested_abort(self) -> bool:
        return bool(self._failure == ABORT_REASON_REQUEST)

    def failure_exception(self) -> NoReturn:
        self._fail(None)
        raise KVTransferError(self.bootstrap_room, self._failure or "another rank failed", self._failure is None)

    def _fail(self, reason: str | None) -> None:
        if self.conclude_state != KVPoll.Failed:
            self.conclude_state = KVPoll.Failed
            self._failure = reason
            if self._job is not None:
                self._job.abort()
                if not self._defers_release:
                    wait([self._job.future])
            self._release_peers()

    def _advance(self) -> int:
        """Return the current ``KVPoll`` state, or raise the KvferryError that ended the hand-off."""
        raise NotImplementedError

    def _release_peers(self) -> None:
        raise NotImplementedError


def _read_staging_bytes() -> int:
    text = os.environ.get("KVFERRY_STAGING_BYTES") or "1GiB"
    try:
        return parse_size(text)
    except ValueError as error:
        raise ConfigError(f"invalid KVFERRY_STAGING_BYTES {text!r}", why=str(error)) from None


def _read_device_path() -> DevicePath:
    text = os.environ.get("KVFERRY_DEVICE_PATH") or DevicePath.STAGED.value
    try:
        return parse_enum(text, DevicePath)
    except ValueError as error:
        raise ConfigError(f"invalid KVFERRY_DEVICE_PATH {text!r}", why=str(error)) from None


def _bind_request(transfer: object, request: Any) -> None:
    # Skip health checks and warm-up requests, which have SGLang's fake transfer instead of kvferry's.
    if isinstance(transfer, Transfer):
        transfer.inputs = describe_inputs(request)
        transfer.tracker = get_tracker(request)
