"""Registers a worker's GPU memory for GPUDirect RDMA when the worker asks, and deregisters it afterwards.

The module ``device_export`` defines the messages between the worker and the sidecar.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import socket
from collections.abc import MutableMapping
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import replace

from kvferry.common import logs
from kvferry.common.waiting import await_to_end
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.kvstore import device_export as protocol
from kvferry.kvstore.daemon.handoff.data_port import DataPort, wait_readable
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.memory import DeviceMemory, PoolMemory
from kvferry.kvstore.daemon.pools.state import PoolState, WorkerSession
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.layout import Layout
from kvferry.transfer.plan import require_compatible
from kvferry.transfer.protocol.wire import Identity, name_target
from kvferry.transfer.verbs.dmabuf_region import DmaBuf

log = logging.getLogger(__name__)


_REQUEST_SECONDS = 5.0
_SYS_PIDFD_OPEN = 434  # pidfd_open has this system call number on both x86-64 and AArch64.


async def serve_loan(
    node: BasePool,
    memory: PoolMemory,
    data_port: DataPort,
    client: socket.socket,
    turns: MutableMapping[int, asyncio.Lock] | None = None,
) -> None:
    """Keep the worker's GPU memory registered for RDMA until the worker asks for it back or detaches.

    The worker gets a confirmation once no NIC can access the memory any more.

    A worker can export several sets of KV cache groups (views) separately. Calls for different views run concurrently. Calls for
    the same view run one at a time, under that view's lock in ``turns``.
    """
    client.setblocking(False)
    registered = ExitStack()
    turn = AsyncExitStack()
    try:
        # The descriptors are closed after registering, because an RDMA registration holds its own reference to a dma-buf.
        with ExitStack() as descriptors:
            session, description, buffers = await _read_request(node.state, memory, client, descriptors)
            if turns is not None:
                await turn.enter_async_context(turns.setdefault(description.view, asyncio.Lock()))
                _require_session(node.state, session.number)
            identity = Identity(node.address, Layout.from_json(description.layout), session.worker.fingerprint)
            opening = memory.open_device(node, identity, buffers, description.pieces)
            device = await await_to_end(in_own_thread(lambda: registered.enter_context(opening)))
        _require_session(node.state, session.number)
        log.info("registered device memory for GPUDirect: %s", logs.shown(bytes=identity.layout.pool_bytes, dmabufs=len(buffers)))
        can_receive = any(each.is_writable for each in buffers)
        await _use(session, device, description.view, data_port, client, can_receive=can_receive)
    except (KvferryError, ValueError) as error:
        log.warning("GPUDirect is unavailable: %s", error)
        client.send(str(error).encode()[: protocol.MAX_RESPONSE_BYTES])
    finally:
        async with turn:
            await await_to_end(in_own_thread(registered.close))
        with suppress(OSError):
            client.send(protocol.RELEASED)


async def _use(
    session: WorkerSession, device: DeviceMemory, view: int, data_port: DataPort, client: socket.socket, *, can_receive: bool
) -> None:
    def stop_reading() -> None:
        with suppress(OSError):  # The socket is already closed if the worker's GPU memory has been released.
            client.shutdown(socket.SHUT_RD)

    target = name_target(device.grants.address)
    if view:
        session.device_views[view] = device.engine, device.grants
    else:
        session.device_engine = device.engine
        session.device_grants = device.grants if can_receive else None
    if can_receive:
        data_port.services[target] = lambda sock, _: device.receiver.serve(sock)
    try:
        session.on_end(stop_reading)
        client.send(protocol.ACCEPTED)
        await wait_readable(client)
    finally:
        if view:
            session.device_views.pop(view, None)
        else:
            session.device_engine = None
            session.device_grants = None
        data_port.services.pop(target, None)
        device.grants.close(PeerUnavailableError("the worker has recalled its device memory", where=Where(stage=Stage.HANDOFF)))


async def _read_request(
    state: PoolState, memory: PoolMemory, client: socket.socket, descriptors: ExitStack
) -> tuple[WorkerSession, protocol.Description, list[DmaBuf]]:
    message, fds = await _receive(client, descriptors)
    if len(message) == protocol.REQUEST.size and len(fds) == 1:
        number, offset, num_blocks = protocol.REQUEST.unpack(message)
        session = _require_session(state, number)
        layout = replace(session.worker.layout, blocks=num_blocks)
        description = protocol.Description(
            number, layout.to_json(), [(offset, layout.pool_bytes)], [(0, layout.pool_bytes, 0, 0)]
        )
        description.check()
    else:
        description = protocol.read_description(message)
        session = _require_session(state, description.session)
        layout = description.check()
        # Check that the worker's GPU cache holds the same layers and heads as the sidecar's host pool. If ``view`` is set, the
        # worker exports only some KV cache groups of a hybrid model. The pool stores such KV as opaque bytes, so there is nothing
        # to compare.
        if not description.view:
            _require_same_shard(session.worker.layout, layout)
        memory.require_rdma()
        socket.send_fds(client, [protocol.ACCEPTED], [_open_own_pidfd(descriptors)])
        fds = []
        while len(fds) < len(description.buffers) and (more := (await _receive(client, descriptors))[1]):
            fds += more
        if len(fds) != len(description.buffers):
            raise ProtocolError(f"the worker sent {len(fds)} of {len(description.buffers)} dma-bufs")
    placed = enumerate(zip(fds, description.buffers, strict=True))
    return session, description, [DmaBuf(fd, offset, nbytes, index < len(fds) - 1) for index, (fd, (offset, nbytes)) in placed]


async def _receive(client: socket.socket, descriptors: ExitStack) -> tuple[bytes, list[int]]:
    async with asyncio.timeout(_REQUEST_SECONDS):
        await wait_readable(client)
    message, fds, flags, _ = socket.recv_fds(client, protocol.MAX_DESCRIPTION_BYTES, protocol.MAX_FDS)
    for fd in fds:
        descriptors.callback(os.close, fd)
    if flags & socket.MSG_CTRUNC:
        raise ConfigError("cannot receive the worker's dma-bufs", hint="Raise the sidecar's limit of open files.")
    return message, fds


def _require_session(state: PoolState, number: int) -> WorkerSession:
    if state.worker_or_none is None or state.session.number != number:
        raise ProtocolError("the dma-buf does not belong to the attached worker")
    return state.session


def _require_same_shard(pool: Layout, cache: Layout) -> None:
    require_compatible(pool, cache, "the worker's KV cache")
    if (pool.shard, pool.block_tokens) != (cache.shard, cache.block_tokens):
        raise ProtocolError("the KV cache has other layers, heads or blocks than the worker's pool")


def _open_own_pidfd(descriptors: ExitStack) -> int:
    """Return a descriptor by which the worker can tell that this process is gone, even from another PID namespace."""
    # Portable builds of Python have no wrapper for pidfd_open.
    if (pidfd := int(ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, os.getpid(), 0))) < 0:
        why = f"pidfd_open: {os.strerror(ctypes.get_errno())}"
        hint = "Allow it in the sidecar's seccomp profile."
        raise ConfigError("the worker could not tell when the sidecar has died", why=why, hint=hint)
    descriptors.callback(os.close, pidfd)
    return pidfd
