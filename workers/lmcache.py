"""An L2 adapter for LMCache's ``native_plugin`` point, on the client's values. docs/start/lmcache.md is its manual.

LMCache submits batches from several threads, polls ``event_fd`` and then drains the completions. Any failure is a cache miss.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from typing import Any

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import ConfigError, KvferryError
from kvferry.workers.client import Client
from kvferry.workers.store_adapters import ProblemLog, find_socket_dir, wait_for_store

log = logging.getLogger(__name__)

_NUM_READERS = 4

# A completion has the batch's number, its success, its error and the result of each key.
_Completion = tuple[int, bool, str, list[bool] | None]


class _ChunkClient(Client):
    """A client for LMCache's chunks, whose keys hash their tokens and weights, so that a stored value is never stale."""

    def __init__(self, address: str, **options: Any) -> None:
        super().__init__(None, address, **options)
        self._values.are_immutable = True


class KvferryAdapter:
    """The connector that LMCache creates from its ``adapter_params``. Thread-safe.

    Args:
        socket_dir: The sidecar's ``--socket-dir``. By default, ``KVFERRY_SOCKET_DIR`` or else the sidecar's default.
        retention_seconds: How long each stored or loaded chunk is protected from eviction.
        options: Arguments of :class:`kvferry.Client`. ``weight_version`` is required, and only equal ones share chunks.

    Raises:
        KvferryError: An argument is invalid, or the sidecar cannot store values. A missing sidecar is only logged.
    """

    def __init__(self, socket_dir: str = "", retention_seconds: float = 0.0, **options: Any) -> None:
        if options.get("weight_version") in (None, ""):
            raise ConfigError(
                'the adapter_params of KvferryAdapter have no "weight_version"',
                why="LMCache's keys name the model but not its weights, so new weights would hit the KV of earlier ones",
                hint='Add a name that you change with the weights, such as "weight_version": "run-7/step-200".',
            )
        address = socket_dir or find_socket_dir()
        self._retention = retention_seconds
        self._lock = threading.Lock()
        self._numbers = count(1)
        self._completions: list[_Completion] = []
        self._problems = ProblemLog(log)
        with ExitStack() as stack:
            self._event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            stack.callback(os.close, self._event)
            # One writer keeps stores and deletes in order, and they never delay a load.
            self._writer = stack.enter_context(ThreadPoolExecutor(1, "kvferry-lmcache-write"))
            self._readers = stack.enter_context(ThreadPoolExecutor(_NUM_READERS, "kvferry-lmcache-read"))
            self._client = stack.enter_context(
                _ChunkClient(address, **{"value_block_bytes": "256KiB", "timeout": 10.0, **options})
            )
            self._key_prefix = hash_values(self._client.weight_version)
            wait_for_store(self._client, self._problems, retention_seconds)
            self._resources = stack.pop_all()

    def event_fd(self) -> int:
        """Return a descriptor that is readable while there are completions."""
        return self._event

    def submit_batch_set(self, keys: Sequence[str], views: Sequence[memoryview]) -> int:
        def store() -> list[bool]:
            chunks = dict(zip(self._qualify(keys), views, strict=True))
            self._client.put_values(list(chunks), list(chunks.values()), retention_seconds=self._retention)
            return [True] * len(keys)

        return self._submit(self._writer, store)

    def submit_batch_get(self, keys: Sequence[str], views: Sequence[memoryview]) -> int:
        def load() -> list[bool]:
            sizes = self._client.get_values_into(self._qualify(keys), views, retention_seconds=self._retention)
            return [size == view.nbytes for size, view in zip(sizes, views, strict=True)]

        return self._submit(self._readers, load)

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        def look_up() -> list[bool]:
            return [size is not None for size in self._client.lookup_values(self._qualify(keys))]

        return self._submit(self._readers, look_up)

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        def delete() -> list[bool]:
            self._client.delete_values(self._qualify(keys))
            # Every delete is reported as a success. LMCache would otherwise count a chunk that the sidecar has evicted as stored
            # forever.
            return [True] * len(keys)

        return self._submit(self._writer, delete)

    def drain_completions(self) -> list[_Completion]:
        with self._lock:
            completions = self._completions
            self._completions = []
            if completions:
                os.eventfd_read(self._event)
        return completions

    def close(self) -> None:
        """Abort all batches, and return once none accesses LMCache's memory."""
        self._resources.close()

    def _qualify(self, keys: Sequence[str]) -> list[str]:
        """Return the store's keys for LMCache's, which do not identify the weights."""
        return [self._key_prefix + key for key in keys]

    def _submit(self, threads: ThreadPoolExecutor, work: Callable[[], list[bool]]) -> int:
        number = next(self._numbers)
        threads.submit(self._run, number, work)
        return number

    def _run(self, number: int, work: Callable[[], list[bool]]) -> None:
        results = None
        problem = ""
        try:
            results = work()
        except KvferryError as error:
            problem = str(error)
        except Exception as error:  # LMCache would wait forever for a batch without a completion.
            log.exception("a batch failed")
            problem = repr(error)
        self._problems.report(problem)
        with self._lock:
            self._completions.append((number, results is not None, problem, results))
            os.eventfd_write(self._event, 1)
