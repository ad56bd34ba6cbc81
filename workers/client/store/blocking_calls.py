"""Makes the calls of ``value_calls`` on the caller's own thread, for an API whose calls all block and are mostly short."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from time import sleep
from typing import Any, TypeVar

from kvferry.common.backports import Self
from kvferry.control import Lease
from kvferry.errors import DeadlineExceededError, OutOfBlocksError, OverloadedError, PeerUnavailableError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.value_batches import DEFERRED, EXISTS, CommitValues, DeletedValues, LeaseValues, ReserveValues
from kvferry.kvstore.value_heads import NONCE_BYTES
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import BlockingChannel
from kvferry.types import OwnerId
from kvferry.workers.client.sidecar.thread_channels import ThreadChannels
from kvferry.workers.client.store.blocks import MAX_UNCONFIRMED_SECONDS, count_max_keys
from kvferry.workers.client.store.value_blocks import NewValue, Take, write_values
from kvferry.workers.client.store.value_calls import RETRY_SECONDS, split_batches
from kvferry.workers.session.holds import VALUE_CALL_SECONDS

T = TypeVar("T")


class BlockingCalls:
    """A context manager for the calls of one operation, which must end within ``timeout`` seconds.

    Methods raise KvferryError. The heads of a write or a delete must be distinct.
    """

    __slots__ = ("_attachment", "_channel", "_channels", "_deadline", "_holder", "_namespace", "_timeout")

    def __init__(self, channels: ThreadChannels, namespace: Namespace, timeout: float) -> None:
        self._channels = channels
        self._attachment = channels.attachment
        self._namespace = namespace
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._holder: OwnerId | None = None  # The owner for which the sidecar may hold blocks.
        self._channel: BlockingChannel

    def __enter__(self) -> Self:
        self._channel = self._channels.take()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            if self._holder is not None:
                with suppress(PeerUnavailableError):
                    self._channel.post(api.RELEASE, self._holder)
        finally:
            self._channels.give_back(self._channel)

    def read(self, heads: Sequence[BlockKey], take: Take | None, retention: float) -> Sequence[int]:
        """Do :meth:`ValueCalls.read`, but return the size of each value or MISSING. Heads may be repeated."""
        sizes = dict.fromkeys(heads, DEFERRED)
        for wanted in split_batches(tuple(sizes)):
            batch = tuple(wanted)
            while batch:
                results = self._read_batch(batch, take, retention)
                if DEFERRED not in results and len(results) == len(heads):
                    return results
                sizes.update(zip(batch, results, strict=True))
                batch = tuple(head for head in batch if sizes[head] == DEFERRED)
                if len(batch) == len(results):
                    sleep(RETRY_SECONDS)
        return [sizes[head] for head in heads]

    def write(self, values: Sequence[NewValue]) -> list[NewValue]:
        """Do :meth:`ValueCalls.write`, without a key salt or a retention time."""
        refused: set[BlockKey] = set()
        for wanted in split_batches(values):
            batch = wanted
            while batch:
                owner = self._holder = self._channels.name_owner()
                heads = tuple([value.head for value in batch])
                sizes = tuple([value.nbytes for value in batch])
                held = self._ask(api.RESERVE_VALUES, ReserveValues(owner, heads, sizes, self._namespace, 0.0, ""))
                if reserved := [value for value, result in zip(batch, held.sizes, strict=True) if result >= 0]:
                    nonce = secrets.token_bytes(NONCE_BYTES)
                    write_values(self._attachment.arena.array, self._channels.block_bytes, held.blocks, reserved, nonce)
                    refused.update(self._ask(api.COMMIT_VALUES, CommitValues(owner, tuple([each.head for each in reserved]))))
                self._holder = None
                refused.update(head for head, result in zip(heads, held.sizes, strict=True) if result == EXISTS)
                batch = [value for value, result in zip(batch, held.sizes, strict=True) if result == DEFERRED]
        return [value for value in values if value.head in refused]

    def lookup(self, keys: tuple[BlockKey, ...], key_salt: str) -> int:
        """Do :meth:`StoreSession.lookup`."""
        self._holder = self._channels.name_owner()
        request = Lease(self._holder, keys[: count_max_keys(self._attachment)], self._namespace, key_salt=key_salt)
        num_blocks = len(self._ask(api.LEASE, request))
        if not num_blocks:
            self._holder = None
        return num_blocks

    def delete(self, heads: tuple[BlockKey, ...]) -> DeletedValues:
        """Try once to delete at most one batch of values."""
        return self._ask(api.DELETE_VALUES, heads)

    def _read_batch(self, heads: tuple[BlockKey, ...], take: Take | None, retention: float) -> tuple[int, ...]:
        started = time.monotonic()
        owner = self._holder = self._channels.name_owner()
        held = self._ask(api.LEASE_VALUES, LeaseValues(owner, heads, self._namespace, retention, take is None))
        if held.blocks and take is not None:
            hits = {head: nbytes for head, nbytes in zip(heads, held.sizes, strict=True) if nbytes >= 0}
            take(self._attachment.arena.array, self._channels.block_bytes, held.blocks, hits)
            if time.monotonic() - started > MAX_UNCONFIRMED_SECONDS:  # See ``confirm_read``.
                self._ask(api.RELEASE, owner)
            else:
                self._channel.post(api.RELEASE, owner)
        self._holder = None
        return held.sizes

    def _ask(self, method: rpc.Rpc[Any, T], request: object) -> T:
        """Call the sidecar, and retry for as long as it reports that it has no free blocks, or that its disk or peer is busy."""
        why = ""
        while (seconds := min(self._deadline - time.monotonic(), VALUE_CALL_SECONDS)) > 0:
            try:
                return self._channel.call(method, request, seconds)
            except (OutOfBlocksError, OverloadedError) as error:
                why = f"{error.what}: {error.why}" if error.why else error.what
                sleep(RETRY_SECONDS)
            except TimeoutError:
                if seconds < VALUE_CALL_SECONDS:
                    break
                self._channels.end_session()
                raise PeerUnavailableError(f"{method.method} timed out after {seconds:g} s", hint="Retry.") from None
        raise DeadlineExceededError(f"{method.method} timed out after {self._timeout:g} s", why=why)
