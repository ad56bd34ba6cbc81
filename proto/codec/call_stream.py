"""Makes calls as pairs of messages on one long-lived gRPC stream, which saves the setup of each unary call.

The stream is only a shortcut for a method that can safely be repeated. It carries one call at a time, so that a slow call delays
no other, and it reports no error but a timeout: the caller then makes the unary call, which does.
"""

from __future__ import annotations

import asyncio
from typing import Any, Generic, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from kvferry.common import tracing
from kvferry.errors import ChecksumMismatchError, DeadlineExceededError, Where
from kvferry.proto.codec.cancellation import is_caller_cancelled
from kvferry.proto.codec.digests import append_digest, strip_digest
from kvferry.proto.codec.rpc import STREAM_SECONDS, Rpc

Q = TypeVar("Q")
A = TypeVar("A")


class CallStream(Generic[Q, A]):
    """The client of ``method``, which answers each message of its stream in turn. Closing ``channel`` ends it."""

    def __init__(self, channel: grpc.aio.Channel, method: Rpc[Q, A]) -> None:
        self._channel = channel
        self._method = method
        self._stream: Any = None
        self._is_busy = False

    async def try_call(self, request: Q, seconds: float, peer: str) -> A | None:
        """Return the response, or None if the caller must make the unary call. Raises DeadlineExceededError."""
        # A trace context travels in a call's metadata, which a stream has only once.
        if self._is_busy or tracing.get_headers():
            return None
        message = append_digest(self._method.request.write(request).SerializeToString())
        response = None
        self._is_busy = True
        try:
            async with asyncio.timeout(seconds):
                response = await self._exchange(message)
        except TimeoutError:
            raise DeadlineExceededError(f"{self._method.method} timed out", where=Where(peer=peer)) from None
        finally:
            self._is_busy = False
            if response is None:  # A late response must not be taken for that of the next call.
                self._end()
        return response

    async def _exchange(self, message: bytes) -> A | None:
        wire = self._method.response
        try:
            if self._stream is None or self._stream.done():
                self._stream = self._channel.stream_stream(self._method.path)(timeout=STREAM_SECONDS)
            await self._stream.write(message)
            raw = await self._stream.read()
            if isinstance(raw, bytes):
                return wire.read(wire.message.FromString(strip_digest(raw, self._method.method, "")))
        except (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError, ChecksumMismatchError, DecodeError, ValueError):
            return None
        except asyncio.CancelledError:  # gRPC also raises this when the channel is closed.
            if is_caller_cancelled():
                raise
        return None

    def _end(self) -> None:
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None
