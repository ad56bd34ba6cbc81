"""The base of the blocking and asyncio clients: their resources, and the validation and start of each operation."""

from __future__ import annotations

import asyncio
import atexit
import math
import os
import re
import weakref
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from kvferry.common.priority import go_first
from kvferry.common.values import E, parse_enum, parse_name, parse_size
from kvferry.common.waiting import shield
from kvferry.control import OpenRank
from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.value_heads import HEADER_BYTES
from kvferry.layout import Layout
from kvferry.node import HandoffFormat, WorkerInfo
from kvferry.types import DevicePath, Role
from kvferry.workers.client.handoff.direct_cache import expose_groups, open_paths
from kvferry.workers.client.handoff.groups import CacheGroup, GroupedCache
from kvferry.workers.client.handoff.paged_cache import PagedCache
from kvferry.workers.client.handoff.transfer import TransferSession
from kvferry.workers.client.manifest import Handle, check_state_dict
from kvferry.workers.client.memory.arrays import Array, as_buffer, record_events, require_writable
from kvferry.workers.client.memory.tensors import KV, Integers, KVTensors
from kvferry.workers.client.sidecar.forks import FORK_GUARD
from kvferry.workers.client.sidecar.jobs import Job, Jobs
from kvferry.workers.client.sidecar.session import Context
from kvferry.workers.client.spec import KeySpace, KVSpec
from kvferry.workers.client.store.blocking_calls import BlockingCalls
from kvferry.workers.client.store.blocks import StoreSession
from kvferry.workers.client.store.sharing import Sharing, plan_sharing
from kvferry.workers.client.store.value_format import hash_heads, make_value_spec
from kvferry.workers.client.store.values import Values
from kvferry.workers.client.weights import Weights, WeightsSession
from kvferry.workers.device.adapters import describe_gpu
from kvferry.workers.device.pages import Bytes, choose_pool_layout
from kvferry.workers.device.slots import MIN_SLOTS
from kvferry.workers.session.embedded import EmbeddedSidecar

Keys = Sequence[str | bytes]

# The default size of the blocks in which clients store byte strings. Do not change it: the size is hashed into the block keys, so
# existing data would no longer be found. Even pools with another block size use this one to compute a byte string's ID, so that
# the ID is the same in all pools.
_VALUE_BLOCK_BYTES = "64KiB"
_PAGE_BYTES = 4096

_serving: set[BaseClient] = set()


@dataclass(frozen=True, slots=True)
class Engine:
    """The description of an inference engine that its sidecar announces to routers.

    Attributes:
        kind: The name of the router backend that speaks the engine's API.
        model: The model name that requests use. It defaults to the model name in the KV cache's fingerprint.
        count_requests: Returns the number of unfinished requests, so that a drain can wait for them. It runs on the kvferry
            client's thread.
        kv_settings: Its settings that shape its KV, each as ``FLAG=VALUE``, with which routers explain a mismatch.
        target_format: The ``format`` of a second cache that it has registered, without its draft model's KV.
        url: Where routers reach its API. Without one, they use the sidecar's ``--engine-url``.
    """

    kind: str = "client"
    role: Role | str = Role.BOTH
    model: str = ""
    model_dir: str = ""
    context: int = 0
    count_requests: Callable[[], int] = lambda: 0
    kv_settings: tuple[str, ...] = ()
    target_format: HandoffFormat | None = None
    url: str = ""


class _SidecarStart:
    """Starts the client's own (embedded) sidecar on first use.

    It is separate from the client, so that pool sessions can refer to it without keeping the client from being garbage-collected.
    """

    def __init__(self, jobs: Jobs, embedded: EmbeddedSidecar | None) -> None:
        self._jobs = jobs
        self._embedded = embedded
        self._starting: asyncio.Task[None] | None = None

    async def wait(self) -> None:
        FORK_GUARD.record_grpc_use()
        if self._embedded is not None:
            if self._starting is None:
                self._starting = self._jobs.spawn(self._embedded.start())
            await shield(self._starting)


class BaseClient:
    """The constructor and properties that ``Client`` and ``AsyncClient`` share."""

    def __init__(
        self,
        spec: KVSpec | None = None,
        address: str | os.PathLike[str] | None = None,
        *,
        sidecar: Mapping[str, object] | None = None,
        namespace: str = "",
        weight_version: str = "",
        local_rank: int | None = None,
        replace: bool = False,
        timeout: float = 60.0,
        ranks_per_sidecar: int = 1,
        value_block_bytes: int | str | None = None,
    ) -> None:
        """Create a client. It attaches to each of the sidecar's pools on first use.

        Args:
            spec: The model and KV shape. Values and weights do not need one.
            address: The ``--socket-dir`` of a sidecar on this host. Without it, the client runs its own.
            sidecar: Options of ``kvferry daemon`` for that embedded sidecar, such as ``{"store_bytes": "8GiB"}``.
            namespace: The tenant. Stored KV is never shared between namespaces.
            local_rank: Distinguishes the clients of one sidecar. By default, the spec's ``tp_rank``.
            replace: Discard the store's contents if they belong to another spec, instead of failing.
            timeout: The default deadline of each operation, in seconds. While an operation waits for the sidecar to allocate a
                pool, the timeout restarts whenever the allocation makes progress.
            ranks_per_sidecar: The number of consecutive tensor-parallel ranks that use this sidecar. Those among them that hold
                the same heads share one store pool, whose capacity is the sum of theirs.
            value_block_bytes: The size of the blocks that values occupy, by default 64 KiB. It cannot be combined with ``spec``,
                because values then occupy KV blocks.
        """
        if not isinstance(spec, KVSpec | None):
            raise InvalidRequestError("spec must be a KVSpec", hint="Pass a socket directory as address=.", field="spec")
        if address is not None and sidecar:
            raise InvalidRequestError("sidecar options apply only to a client without an address", field="sidecar")
        if local_rank is None:
            local_rank = spec.tp_rank if spec and address is not None else 0
        if local_rank < 0:
            raise InvalidRequestError("local_rank must not be negative", field="local_rank")
        if spec and value_block_bytes is not None:
            raise InvalidRequestError("a client with a spec keeps values in its KV blocks", field="value_block_bytes")
        if address is None and ranks_per_sidecar != 1:
            raise InvalidRequestError("an embedded sidecar serves only one rank", field="ranks_per_sidecar")
        stored = spec or make_value_spec(_parse_block_bytes(value_block_bytes))
        sharing = plan_sharing(stored, local_rank, ranks_per_sidecar)
        if spec is None:
            # A client without a KVSpec stores only byte values, and attaches in shared mode so that any number of such clients
            # can use one pool.
            sharing = Sharing(local_rank, local_rank, 1)
        FORK_GUARD.admit_client()
        self._spec = spec
        self._namespace = Namespace(namespace)
        self.weight_version = weight_version
        self._jobs = Jobs(timeout)
        self._embedded = EmbeddedSidecar(sidecar or {}) if address is None else None
        socket_dir = self._embedded.socket_dir if self._embedded else _parse_address(address or "")
        self._context = Context(self._jobs, socket_dir, local_rank, _SidecarStart(self._jobs, self._embedded).wait)
        self._store = StoreSession(self._context, stored, self._namespace, replaces=replace, sharing=sharing)
        default_spec = make_value_spec(_parse_block_bytes(None))
        self._alias_spec = None if spec or stored.model == default_spec.model else default_spec
        self._values = Values(self._store)
        self._weights = WeightsSession(self._context)
        self._transfer: TransferSession | None = None
        self._is_registering = False
        self._closing: Future[None] | None = None
        self._at_exit = partial(_close_at_exit, weakref.ref(self))
        atexit.register(self._at_exit)
        if sidecar and sidecar.get("directory"):
            self._keep_open()

    def __del__(self) -> None:
        """Close in the background, because the garbage collector may run on the client's own thread."""
        if hasattr(self, "_at_exit") and self._closing is None:  # The attribute is missing if the constructor has failed.
            closing = self._close()
            atexit.register(closing.result)
            closing.add_done_callback(lambda done: atexit.unregister(done.result))

    @property
    def spec(self) -> KVSpec:
        if self._spec is None:
            raise _make_no_spec_error()
        return self._spec

    @property
    def weight_version(self) -> str:
        """The name of the current weights. KV is shared only between equal versions. Set it whenever the weights change."""
        return self._weight_version

    @weight_version.setter
    def weight_version(self, version: str) -> None:
        self._weight_version = _parse_version(version) if version != "" else ""
        self._key_space = KeySpace(self._spec, self._namespace, self._weight_version) if self._spec else None

    def _shares_store(self, timeout: float | None) -> Job[bool]:
        return Job(self._jobs, "shares_store", self._store.is_shared, timeout)

    def _copy_tokens(self, tokens: Integers, kv: KV, retention: float, timeout: float | None, *, put: bool) -> Job[int]:
        store, keys = self._hash_tokens(tokens)
        tensors = KVTensors(self.spec, kv, "kv" if put else "out", len(tokens), writable=not put)
        copy = partial(store.put, key_salt=store.token_salt) if put else store.get_into
        work = partial(copy, keys, tensors, np.arange(len(keys)), retention=_check_retention(retention))
        return Job(self._jobs, "put" if put else "get_into", partial(self._count_tokens, work), timeout)

    def _get(self, tokens: Integers, retention: float, timeout: float | None) -> Job[Array]:
        store, keys = self._hash_tokens(tokens)
        return Job(self._jobs, "get", partial(store.get, keys, _check_retention(retention)), timeout)

    def _lookup(self, tokens: Integers, timeout: float | None) -> Job[int]:
        store, keys = self._hash_tokens(tokens)
        return Job(self._jobs, "lookup", partial(self._count_tokens, partial(store.lookup, keys)), timeout)

    def _copy_blocks(
        self, names: Keys, cache: KV, blocks: Integers | None, retention: float, timeout: float | None, *, put: bool
    ) -> Job[int]:
        store, space = self._get_store()
        keys = space.hash_names(names)
        tensors = KVTensors(self.spec, cache, "cache", writable=not put)
        ids = np.arange(tensors.num_blocks) if blocks is None else tensors.check_blocks(blocks, distinct=not put)
        if len(ids) != len(keys):
            raise InvalidRequestError(f"got {len(keys)} keys for {len(ids)} blocks", field="keys")
        work = partial(store.put, keys, tensors, ids, space.name_salt) if put else partial(store.get_into, keys, tensors, ids)
        return Job(self._jobs, "put_blocks" if put else "get_blocks", partial(work, _check_retention(retention)), timeout)

    def _lookup_blocks(self, names: Keys, timeout: float | None) -> Job[int]:
        store, space = self._get_store()
        return Job(self._jobs, "lookup_blocks", partial(store.lookup, space.hash_names(names)), timeout)

    def _lookup_here(self, keys: tuple[BlockKey, ...], timeout: float | None) -> int:
        """Return the length of the stored prefix of ``keys``. Once attached, the calling thread asks the sidecar itself."""
        store = self._store
        channels = store.thread_channels
        if channels is None or not channels.is_open:
            return Job(self._jobs, "lookup", partial(store.lookup, keys), timeout).result()
        with BlockingCalls(channels, self._namespace, self._jobs.get_timeout(timeout)) as calls:
            return calls.lookup(keys, store.token_salt)

    def _put_values(self, keys: Keys, values: Sequence[object], retention: float, timeout: float | None) -> Job[None]:
        keys = _materialize(keys)
        heads = self._hash_heads(keys)
        if len(set(heads)) < len(heads):
            raise InvalidRequestError("keys must be distinct", field="keys")
        salt = self._key_space.name_salt if self._key_space else ""
        buffers = _view_buffers(values, len(heads), "value")
        work = partial(self._values.put, heads, buffers, salt, _check_retention(retention), self._hash_aliases(keys))
        return Job(self._jobs, "put_values", work, timeout)

    def _get_values(self, keys: Keys, retention: float, timeout: float | None) -> Job[list[bytes | None]]:
        work = partial(self._values.get, self._hash_heads(keys), _check_retention(retention))
        return Job(self._jobs, "get_values", work, timeout)

    def _get_values_into(
        self, keys: Keys, outs: Sequence[object], retention: float, timeout: float | None
    ) -> Job[list[int | None]]:
        heads = self._hash_heads(keys)
        buffers = _view_buffers(outs, len(heads), "out", writable=True)
        return Job(
            self._jobs, "get_values_into", partial(self._values.get_into, heads, buffers, _check_retention(retention)), timeout
        )

    def _lookup_values(self, keys: Keys, timeout: float | None) -> Job[list[int | None]]:
        return Job(self._jobs, "lookup_values", partial(self._values.lookup, self._hash_heads(keys)), timeout)

    def _delete_values(self, keys: Keys, timeout: float | None) -> Job[list[bool]]:
        keys = _materialize(keys)
        work = partial(self._values.delete, self._hash_heads(keys), self._hash_aliases(keys))
        return Job(self._jobs, "delete_values", work, timeout)

    def _register(
        self, cache: KV, staging_bytes: int | str, device_path: DevicePath | str, engine: Engine, timeout: float | None
    ) -> Job[PagedCache]:
        path = _parse_member(device_path, DevicePath, "device_path")
        role = _parse_member(engine.role, Role, "role")
        spec = self.spec
        tensors = _view_cache(self.spec, cache)
        if isinstance(tensors, GroupedCache):
            pages = tensors.pages
            layout = tensors.layout
            fingerprint = tensors.fingerprint
            groups = tensors.rank
        else:
            pages = tensors.view_pages()
            layout = spec.layout
            fingerprint = spec.fingerprint
            groups = None
        layout = choose_pool_layout(layout, _count_slots(layout, staging_bytes, tensors.num_blocks))
        worker = WorkerInfo(role, "", engine.model or fingerprint.model, engine.model_dir, engine.context, layout, fingerprint)
        worker = replace(worker, kv_settings=engine.kv_settings, target_format=engine.target_format)
        worker = describe_gpu(worker, pages[0], path)
        # The sidecar refuses two clients with the same TP and DP ranks, but several replicas of a model on one host have the same
        # TP ranks. So derive the replica's index from local_rank, which is unique on the sidecar, and register that index as the
        # DP rank.
        replica = math.ceil((self._context.local_rank - spec.tp_rank) / spec.tp_size)
        rank = OpenRank(engine.kind, spec.tp_rank, self._context.local_rank, spec.tp_size, wants_store=False, dp_rank=replica)
        rank = replace(rank, pci_address=worker.pci_address, url=engine.url)
        views = None
        is_direct = path is not DevicePath.STAGED
        if is_direct and isinstance(tensors, GroupedCache):
            is_direct = bool(views := expose_groups(path, tensors))

        async def register() -> PagedCache:
            if self._transfer is not None or self._is_registering:
                raise InvalidRequestError("this client already has a registered cache", field="cache")
            if engine.kind != Engine().kind:
                # Lower the nice value of the client's event loop thread, so that hand-offs do not wait for cores that the serving
                # engine keeps busy.
                go_first()
            self._is_registering = True
            try:
                direct = await open_paths(path, pages, layout, views) if is_direct else None
            finally:
                self._is_registering = False
            session = self._transfer = TransferSession(self._context, worker, rank, pages, direct, groups=groups)
            session.count_requests = engine.count_requests
            try:
                await session.use()
            except BaseException:
                await session.close()
                self._transfer = None
                raise
            return PagedCache(session, tensors, lambda: self.weight_version)

        self._keep_open()
        return Job(self._jobs, "register", register, timeout)

    def _publish_weights(self, version: str, state_dict: Mapping[str, Array], timeout: float | None) -> Job[str]:
        tensors = check_state_dict(state_dict)
        work = partial(self._weights.publish, _parse_version(version), tensors, record_events(tensors.values()))
        self._keep_open()
        return Job(self._jobs, "publish_weights", work, timeout)

    def _fetch_weights(self, handle: str, state_dict: Mapping[str, Array], timeout: float | None) -> Job[str]:
        parsed = Handle.parse(handle)
        tensors = check_state_dict(state_dict)
        for name, tensor in tensors.items():
            require_writable(tensor, name)
        version = _parse_version(parsed.version)
        events = record_events(tensors.values())

        async def fetch() -> str:
            relayed = await self._weights.fetch(parsed, tensors, events)
            self.weight_version = version
            return relayed

        self._keep_open()
        return Job(self._jobs, "fetch_weights", fetch, timeout)

    @contextmanager
    def _open_weights(self, handle: str, timeout: float | None) -> Iterator[Job[Weights]]:
        self._keep_open()
        stack = ExitStack()
        job = Job(self._jobs, "open_weights", partial(self._weights.open, Handle.parse(handle), stack), timeout)
        try:
            yield job
        finally:
            self._jobs.loop.call_soon_threadsafe(stack.close)

    def _keep_open(self) -> None:
        """Keep this client from being garbage-collected until it is closed, because peers may depend on its KV or weights."""
        if self._closing is None:
            _serving.add(self)

    def _close(self) -> Future[None]:
        if self._jobs.is_inherited:  # A forked child must not release the resources of its parent.
            self._closing = Future()
            self._closing.set_result(None)
        elif self._closing is None:
            atexit.unregister(self._at_exit)
            _serving.discard(self)
            self._closing = asyncio.run_coroutine_threadsafe(self._release(), self._jobs.loop)
        return self._closing

    def _close_and_wait(self) -> None:
        self._close().result()

    async def _release(self) -> None:
        await self._jobs.close()
        for session in (self._store, self._weights, self._transfer):
            if session is not None:
                await session.close()
        if self._embedded is not None:
            await self._embedded.stop()

    async def _count_tokens(self, count_blocks: Callable[[], Awaitable[int]]) -> int:
        return await count_blocks() * self.spec.block_tokens

    def _get_store(self) -> tuple[StoreSession, KeySpace]:
        if self._key_space is None:
            raise _make_no_spec_error()
        return self._store, self._key_space

    def _hash_heads(self, keys: Keys) -> list[BlockKey]:
        if self._store.spec.layout.block_bytes < HEADER_BYTES:
            raise InvalidRequestError(f"values need a spec whose blocks have at least {HEADER_BYTES} bytes", field="spec")
        return self._hash_for(self._store.spec, keys)

    def _hash_aliases(self, keys: Keys) -> list[BlockKey]:
        return self._hash_for(self._alias_spec, keys) if self._alias_spec else []

    def _hash_for(self, spec: KVSpec, keys: Keys) -> list[BlockKey]:
        return hash_heads(spec, self._namespace, keys)

    def _hash_tokens(self, tokens: Integers) -> tuple[StoreSession, tuple[BlockKey, ...]]:
        store, space = self._get_store()
        store.token_salt = space.token_salt
        return store, space.hash_tokens(tokens.tolist() if hasattr(tokens, "tolist") else tokens)


def _close_at_exit(reference: weakref.ref[BaseClient]) -> None:
    if (client := reference()) is not None:
        client._close_and_wait()


def _make_no_spec_error() -> InvalidRequestError:
    return InvalidRequestError("this operation needs a client that was created with a KVSpec", field="spec")


def _materialize(keys: Keys) -> Keys:
    """Turn an iterator of keys into a list, so that it can be read twice."""
    return list(keys) if isinstance(keys, Iterator) else keys


def _check_retention(seconds: float) -> float:
    if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise InvalidRequestError(
            f"retention_seconds must be finite and not negative, got {seconds!r}", field="retention_seconds"
        )
    return seconds


def _view_buffers(values: Sequence[object], num_keys: int, name: str, *, writable: bool = False) -> list[Bytes]:
    if not isinstance(values, list | tuple) or len(values) != num_keys:
        raise InvalidRequestError(f"{name}s must be a list with as many items as there are keys ({num_keys})", field=f"{name}s")
    return [as_buffer(value, name, writable=writable) for value in values]


def _parse_block_bytes(size: int | str | None) -> int:
    try:
        nbytes = parse_size(str(_VALUE_BLOCK_BYTES if size is None else size))
    except ValueError:
        nbytes = 0
    if not 0 < nbytes <= 1 << 30 or nbytes % _PAGE_BYTES:
        what = f"value_block_bytes must be a multiple of 4KiB and at most 1GiB, got {size!r}"
        raise InvalidRequestError(what, field="value_block_bytes")
    return nbytes


def _parse_address(address: str | os.PathLike[str]) -> Path:
    text = re.sub(r"^unix:(//)?", "", os.fspath(address)).removesuffix("/control.sock")
    if not text or re.fullmatch(r"\w+://.*|[^/]*:\d+", text):
        hint = 'To join a cluster, omit it and pass sidecar={"directory": ...}.'
        raise InvalidRequestError("address must be the --socket-dir of a sidecar on this host", hint=hint, field="address")
    return Path(text).expanduser().absolute()


def _parse_version(version: object) -> str:
    try:
        return parse_name(str(version) if isinstance(version, str | int) else "")
    except ValueError as error:
        raise InvalidRequestError(f"invalid weight version {version!r}", why=str(error), field="version") from None


def _parse_member(value: E | str, kind: type[E], field: str) -> E:
    try:
        return value if isinstance(value, kind) else parse_enum(str(value), kind)
    except ValueError as error:
        raise InvalidRequestError(f"invalid {field} {value!r}", why=str(error), field=field) from None


def _view_cache(spec: KVSpec, cache: KV) -> KVTensors | GroupedCache:
    if isinstance(cache, list | tuple) and cache and all(isinstance(each, CacheGroup) for each in cache):
        return GroupedCache(spec, cache)
    return KVTensors(spec, cache, "cache", writable=True, is_kept=True)


def _count_slots(layout: Layout, staging_bytes: int | str, num_blocks: int) -> int:
    """Return how many KV blocks the host staging buffer should hold, within a budget of ``staging_bytes``.

    To prevent deadlock, one transfer may use only 1 / MIN_SLOTS of the buffer. No transfer exceeds the KV cache's ``num_blocks``,
    so the result is capped at MIN_SLOTS times that.
    """
    try:
        num_slots = parse_size(str(staging_bytes)) // layout.block_bytes
    except ValueError as error:
        raise InvalidRequestError(f"invalid staging_bytes {staging_bytes!r}", why=str(error), field="staging_bytes") from None
    if num_slots < MIN_SLOTS:
        raise InvalidRequestError(f"staging_bytes must be at least {MIN_SLOTS * layout.block_bytes}", field="staging_bytes")
    return min(num_slots, MIN_SLOTS * num_blocks)
