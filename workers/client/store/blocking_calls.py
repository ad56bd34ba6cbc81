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
from kvferry.kvstore.order.messages import RemoveValues
from kvferry.kvstore.value_batches import DEFERRED, EXISTS, DeletedValues
from kvferry.kvstore.value_heads import NONCE_BYTES
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import BlockingChannel
from kvferry.proto.codec.value_messages import (
    read_deleted,
    read_held,
    read_refused,
    write_delete,
    write_lease_options,
    write_request,
    write_reserve_options,
)
from kvferry.types import BlockId, OwnerId
from kvferry.workers.client.sidecar.thread_channels import ThreadChannels
from kvferry.workers.client.store.blocks import MAX_UNCONFIRMED_SECONDS, count_max_keys
from kvferry.workers.client.store.value_blocks import NewValue, Take, write_values
from kvferry.workers.client.store.value_calls import RETRY_SECONDS, split_batches
from kvferry.workers.client.store.values import require_complete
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
        self._channel = self._channels.take(min(self._timeout, VALUE_CALL_SECONDS))
        return self

    def __exit__(self, *_: object) -> None:
        try:
            if self._holder is not None:
                with suppress(PeerUnavailableError):
                    self._channel.post(api.RELEASE, self._holder)
        finally:
            self._channels.give_back(self._channel)

    def read(self, heads: Sequence[BlockKey], take: Take | None, retention: float) -> list[int]:
        """Do :meth:`ValueCalls.read`, but return the size of each value or MISSING. Heads may be repeated."""
        sizes = dict.fromkeys(heads, DEFERRED)
        options = write_lease_options(self._namespace, retention, take is None)
        for wanted in split_batches(tuple(sizes)):
            batch = wanted
            while batch:
                owner = self._holder = next(self._channels.owners)
                started = time.monotonic()
                results, blocks = read_held(self._ask(api.LEASE_VALUES, write_request(owner, batch, options)))
                if blocks and take is not None:
                    hits = {head: nbytes for head, nbytes in zip(batch, results, strict=True) if nbytes >= 0}
                    take(self._attachment.arena.array, self._channels.block_bytes, blocks, hits)
                    self._end_read(owner, started)
                self._holder = None
                if len(results) == len(heads) and DEFERRED not in results:
                    return results
                sizes.update(zip(batch, results, strict=True))
                batch = [head for head in batch if sizes[head] == DEFERRED]
                if len(batch) == len(results):
                    sleep(RETRY_SECONDS)
        return [sizes[head] for head in heads]

    def write(self, values: Sequence[NewValue], kept_seconds: float) -> dict[BlockKey, int]:
        """Store the values whose heads the sidecar does not have. Return KEPT or EXISTS for each of the other heads.

        The sidecar retains a value for ``kept_seconds`` if it reports it as KEPT.
        """
        refused: dict[BlockKey, int] = {}
        for wanted in split_batches(values):
            batch = wanted
            while batch:
                owner = self._holder = next(self._channels.owners)
                heads, _, sizes, _, _ = zip(*batch, strict=True)
                options = write_reserve_options(self._namespace, sizes, kept_seconds)
                results, blocks = read_held(self._ask(api.RESERVE_VALUES, write_request(owner, heads, options)))
                if blocks:
                    reserved = [value for value, result in zip(batch, results, strict=True) if result >= 0]
                    refused.update(dict.fromkeys(self._commit(owner, reserved, blocks), EXISTS))
                self._holder = None
                deferred = []
                for value, result in zip(batch, results, strict=True):
                    if result == DEFERRED:
                        deferred.append(value)
                    elif result < 0:
                        refused[value.head] = result
                batch = deferred
        return refused

    def lookup(self, keys: tuple[BlockKey, ...], key_salt: str) -> int:
        """Do :meth:`StoreSession.lookup`."""
        self._holder = next(self._channels.owners)
        request = Lease(self._holder, keys[: count_max_keys(self._attachment)], self._namespace, key_salt=key_salt)
        num_blocks = len(self._call(api.LEASE, request))
        if not num_blocks:
            self._holder = None
        return num_blocks

    def delete(self, heads: Sequence[BlockKey], *, if_stored: bool = False) -> DeletedValues:
        """Try once to delete at most one batch of values."""
        return read_deleted(self._ask(api.DELETE_VALUES, write_delete(heads, if_stored=if_stored)))

    def remove_all(self, marker: bytes, kept: Sequence[BlockKey]) -> int:
        """Do :meth:`Values.remove_all`."""
        return require_complete(self._call(api.REMOVE_VALUES, RemoveValues(secrets.token_hex(8), marker, tuple(kept))))

    def _end_read(self, owner: OwnerId, started: float) -> None:
        if time.monotonic() - started > MAX_UNCONFIRMED_SECONDS:  # See ``confirm_read``.
            self._call(api.RELEASE, owner)
        else:
            self._channel.post(api.RELEASE, owner)

    def _commit(self, owner: OwnerId, values: Sequence[NewValue], blocks: Sequence[BlockId]) -> list[BlockKey]:
        nonce = secrets.token_bytes(NONCE_BYTES)
        write_values(self._attachment.arena.array, self._channels.block_bytes, blocks, values, nonce)
        return read_refused(self._ask(api.COMMIT_VALUES, write_request(owner, [value.head for value in values])))

    def _call(self, method: rpc.Rpc[Any, T], request: object) -> T:
        response = self._ask(method, method.request.write(request).SerializeToString())
        return method.response.read(method.response.message.FromString(response))

    def _ask(self, method: rpc.Rpc[Any, Any], request: bytes) -> bytes:
        """Call the sidecar, and retry for as long as it reports that it has no free blocks, or that its disk or peer is busy."""
        why = ""
        while (seconds := min(self._deadline - time.monotonic(), VALUE_CALL_SECONDS)) > 0:
            try:
                return self._channel.exchange(method, request, seconds)
            except (OutOfBlocksError, OverloadedError) as error:
                why = f"{error.what}: {error.why}" if error.why else error.what
                sleep(RETRY_SECONDS)
            except TimeoutError:
                if seconds < VALUE_CALL_SECONDS:
                    break
                self._channels.end_session()
                raise PeerUnavailableError(f"{method.method} timed out after {seconds:g} s", hint="Retry.") from None
        raise DeadlineExceededError(f"{method.method} timed out after {self._timeout:g} s", why=why)
