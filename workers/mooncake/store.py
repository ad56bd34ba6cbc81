"""``MooncakeDistributedStore``, with the parameter names and return codes of Mooncake 0.3.14."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import TypeVar

from kvferry.errors import ContextLengthError, DeadlineExceededError, InvalidRequestError, KvferryError
from kvferry.kvstore.value_batches import MISSING
from kvferry.workers.client.memory.arrays import as_buffer
from kvferry.workers.client.store.value_blocks import Parts
from kvferry.workers.client.store.values import count_bytes
from kvferry.workers.mooncake.client import MooncakeClient
from kvferry.workers.mooncake.memory import HostBuffers
from kvferry.workers.mooncake.settings import read_client_options
from kvferry.workers.store_adapters import ProblemLog, find_socket_dir, wait_for_store

log = logging.getLogger(__name__)

T = TypeVar("T")

_Table = Sequence[Sequence[int]]  # A table has the pointers or the sizes of each key's buffers.

_OK = 0
_BUFFER_NOT_REGISTERED = -12
_NO_AVAILABLE_HANDLE = -200
_INVALID_PARAMS = -600
_OBJECT_NOT_FOUND = -704
_OBJECT_HAS_LEASE = -706
_TRANSFER_FAIL = -800
_RPC_FAIL = -900
_RPC_TIMEOUT = -901
_CODES = {ContextLengthError: _NO_AVAILABLE_HANDLE, InvalidRequestError: _INVALID_PARAMS, DeadlineExceededError: _RPC_TIMEOUT}
_REMOVE_CODES = {True: _OK, False: _OBJECT_NOT_FOUND, None: _OBJECT_HAS_LEASE}


class ReplicateConfig(SimpleNamespace):
    """Accepts Mooncake's placement options, which have no effect: the sidecar places and replicates values."""


class ExistOptions(SimpleNamespace):
    """Accepts the lookup options of later Mooncake builds, which have no effect: every lookup prefetches."""

    prefetch_to_memory = False


class MooncakeDistributedStore:
    """Stores values in a sidecar. A call that fails logs the cause and returns a negative code. Thread-safe after ``setup``."""

    def __init__(self) -> None:
        self._client: MooncakeClient | None = None
        self._buffers = HostBuffers()
        self._problems = ProblemLog(log)

    def setup(self, *arguments: object, tenant_id: str = "default", **_: object) -> int:
        """Attach to the sidecar. Only ``tenant_id`` has an effect, in either of Mooncake's signatures.

        Raises KvferryError if the settings are invalid or the sidecar cannot store values, which no return code could explain.
        """
        if len(arguments) == 1 and isinstance(arguments[0], dict):
            tenant_id = arguments[0].get("tenant_id", tenant_id)
        elif len(arguments) > 10:  # tenant_id is the eleventh positional argument in Mooncake's signature.
            tenant_id = str(arguments[10])
        self.close()
        client = MooncakeClient(find_socket_dir(), tenant_id, **read_client_options())
        try:
            if wait_for_store(client, self._problems):
                self._client = client
        finally:
            if self._client is None:
                client.close()
        return _RPC_FAIL if self._client is None else _OK

    def close(self) -> int:
        """Abort all calls, and return once none accesses the caller's memory. The values stay in the sidecar."""
        client = self._client
        self._client = None
        self._buffers = HostBuffers()
        if client is not None:
            client.close()
        return _OK

    def register_buffer(self, buffer_ptr: int, size: int) -> int:
        return self._call(lambda _: self._buffers.register(buffer_ptr, size)) or _OK

    def unregister_buffer(self, buffer_ptr: int) -> int:
        def unregister(client: MooncakeClient) -> int:
            try:
                self._buffers.unregister(buffer_ptr)
            except InvalidRequestError:
                if client.follows_0_3_13:
                    raise
                return _BUFFER_NOT_REGISTERED
            return _OK

        return self._call(unregister)

    def put(self, key: str, value: object, config: object = None) -> int:
        """Store a bytes-like value. If the key already has one, that stays and the call succeeds."""
        return self._call(lambda client: self._add(client, [key], [[as_buffer(value, "value")]])[0])

    def put_batch(self, keys: Sequence[str], values: Sequence[object], config: object = None) -> int:
        """Do :meth:`put` for each key, and return the first error. If a value is empty, nothing is stored."""

        def put(client: MooncakeClient) -> int:
            _require_buffers(keys, len(values))
            parts = [[as_buffer(value, "values")] for value in values]
            if not all(map(count_bytes, parts)):
                raise InvalidRequestError("a value of the batch is empty")
            codes = self._add(client, keys, parts)
            return next((code for code in codes if code != _OK), _OK)

        return self._call(put)

    def put_from(self, key: str, buffer_ptr: int, size: int, config: object = None) -> int:
        if not size or not key:
            return _INVALID_PARAMS if size else _OK
        return self._call(lambda client: client.add({key: (self._buffers.view_one(buffer_ptr, size),)})) or _OK

    def batch_put_from(
        self, keys: Sequence[str], buffer_ptrs: Sequence[int], sizes: Sequence[int], config: object = None
    ) -> list[int]:
        """Store each buffer.

        A repeated key gets its last buffer, whereas :meth:`batch_put_from_multi_buffers` keeps the first.
        """

        def put(client: MooncakeClient) -> list[int]:
            latest = dict(zip(keys, self._view_whole(keys, buffer_ptrs, sizes), strict=True))
            return self._add(client, keys, [latest[key] for key in keys])

        return self._call_batch(keys, put)

    def batch_put_from_multi_buffers(
        self, keys: Sequence[str], all_buffer_ptrs: _Table, all_sizes: _Table, config: object = None
    ) -> list[int]:
        """Store the concatenation of each key's buffers."""
        return self._call_batch(keys, lambda client: self._add(client, keys, self._view(keys, all_buffer_ptrs, all_sizes)))

    def get(self, key: str) -> bytes:
        """Return the value, or no bytes after a miss or an error."""
        return value if isinstance(value := self._call(lambda client: client.read(key)), bytes) else b""

    def get_batch(self, keys: Sequence[str]) -> list[bytes]:
        """Do :meth:`get` for each key. Like Mooncake, this returns one empty value if there are no keys."""
        if not keys:
            return [b""]
        values = self._call(lambda client: client.read_batch(keys))
        if isinstance(values, int):
            return [b""] * len(keys)
        return [value or b"" for value in values]

    def get_into(self, key: str, buffer_ptr: int, size: int) -> int:
        return self.batch_get_into([key], [buffer_ptr], [size])[0]

    def batch_get_into(self, keys: Sequence[str], buffer_ptrs: Sequence[int], sizes: Sequence[int]) -> list[int]:
        """Copy each value to the start of its buffer, and return its size."""
        return self._read_into(keys, lambda: self._view_whole(keys, buffer_ptrs, sizes), operator.le)

    def batch_get_into_multi_buffers(
        self, keys: Sequence[str], all_buffer_ptrs: _Table, all_sizes: _Table, prefer_alloc_in_same_node: bool = False
    ) -> list[int]:
        """Copy each value to buffers that it fills exactly, and return its size."""
        return self._read_into(keys, lambda: self._view(keys, all_buffer_ptrs, all_sizes), operator.eq)

    def get_size(self, key: str) -> int:
        size = self._measure([key])[0]
        return _OBJECT_NOT_FOUND if size in (0, MISSING) else size

    def is_exist(self, key: str, options: object = None) -> int:
        size = self._measure([key])[0]
        return 1 if size >= 0 else 0 if size == MISSING else size

    def batch_is_exist(self, keys: Sequence[str], options: object = None) -> list[int]:
        """Return 1 or 0 for each key, after prefetching its value from disk or peers."""
        return [1 if size >= 0 else 0 if size == MISSING else size for size in self._measure(keys)]

    def remove(self, key: str, force: bool = False) -> int:
        """Remove a value. Without ``force``, that fails if this object has recently read it, found it or put it again."""
        return self._call(lambda client: _REMOVE_CODES[client.remove(key, keeps_leased=not force)])

    def remove_all(self, force: bool = False) -> int:
        """Do :meth:`remove` for all keys of the namespace in the fleet, and return the number that this sidecar had.

        Raises KvferryError if a disk or a peer could not be reached. Engines ignore the result, and would not notice.
        """
        num_removed, _ = self._get_client().clear(keeps_leased=not force)
        return num_removed

    def _measure(self, keys: Sequence[str]) -> list[int]:
        """Return the size of each value, MISSING, or the code of the call's error."""
        try:
            sizes = self._get_client().measure(keys)
        except KvferryError as error:
            return [self._report(error)] * len(keys)
        self._problems.report("")
        return sizes

    def _add(self, client: MooncakeClient, keys: Sequence[str], values: Sequence[Parts]) -> list[int]:
        pairs = list(zip(keys, values, strict=True))
        valid: dict[str, Parts] = {}
        for key, value in pairs:
            if key and count_bytes(value):
                valid.setdefault(key, value)
        codes = dict.fromkeys(valid, _OK)
        try:
            client.add(valid)
        except ContextLengthError:  # The values are retried one by one, so that only those that are too large fail.
            codes = {key: self._call(operator.methodcaller("add", {key: value})) or _OK for key, value in valid.items()}
        return [codes[key] if key and count_bytes(value) else _INVALID_PARAMS for key, value in pairs]

    def _read_into(self, keys: Sequence[str], view: Callable[[], Sequence[Parts]], fits: Callable[[int, int], bool]) -> list[int]:
        def get_code(nbytes: int | None, room: int) -> int:
            if nbytes is None:
                return _OBJECT_NOT_FOUND
            return nbytes if fits(nbytes, room) else _INVALID_PARAMS if nbytes > room else _TRANSFER_FAIL

        def read(client: MooncakeClient) -> list[int]:
            outs = view()
            return list(map(get_code, client.read_into(keys, outs, fits), map(count_bytes, outs)))

        return self._call_batch(keys, read)

    def _view(self, keys: Sequence[str], pointers: _Table, sizes: _Table) -> Sequence[Parts]:
        _require_buffers(keys, len(pointers))
        return self._buffers.view(pointers, sizes)

    def _view_whole(self, keys: Sequence[str], pointers: Sequence[int], sizes: Sequence[int]) -> Sequence[Parts]:
        """View values that have one buffer each."""
        _require_buffers(keys, len(pointers))
        return [(buffer,) for buffer in self._buffers.view_each(pointers, sizes)]

    def _get_client(self) -> MooncakeClient:
        if (client := self._client) is None:
            raise InvalidRequestError("the store is not set up", hint="Call setup first.")
        return client

    def _call(self, work: Callable[[MooncakeClient], T]) -> T | int:
        """Return the result of ``work``, or the code of its error."""
        try:
            result = work(self._get_client())
        except KvferryError as error:
            return self._report(error)
        self._problems.report("")
        return result

    def _report(self, error: KvferryError) -> int:
        """Log an error, and return its code."""
        self._problems.report(str(error))
        return _CODES.get(type(error), _RPC_FAIL)

    def _call_batch(self, keys: Sequence[str], work: Callable[[MooncakeClient], list[int]]) -> list[int]:
        return [result] * len(keys) if isinstance(result := self._call(work), int) else result


def _require_buffers(keys: Sequence[str], num_values: int) -> None:
    if len(keys) != num_values:
        raise InvalidRequestError(f"got {len(keys)} keys, but buffers for {num_values}")
