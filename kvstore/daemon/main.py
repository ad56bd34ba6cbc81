"""The ``kvferry daemon`` process: start-up checks, signals and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import gc
import logging
import os
import resource
import signal
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import cast

from kvferry import security
from kvferry.common import logs, open_files, tracing
from kvferry.common.host_addresses import HOST_HINT
from kvferry.common.lifeline import die_with_parent
from kvferry.common.priority import go_first
from kvferry.config import DEFAULT_SOCKET_DIR, DaemonConfig, require_reachable
from kvferry.errors import ConfigError
from kvferry.kvstore.daemon.addresses import complete_addresses
from kvferry.kvstore.daemon.membership.names import reserve_name
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.security.members import configure_member
from kvferry.transfer.exchange.loop import ChannelLoop

log = logging.getLogger(__name__)


def run(config: DaemonConfig) -> int:
    """Serve until SIGTERM or SIGINT, or until drained. Raises KvferryError if the sidecar cannot start."""
    if config.ready_fd is not None:
        _require_writable(config.ready_fd)
    if config.node:
        return _run_named(config)
    with reserve_name(_with_defaults(config).node, config.directory) as name:
        return _run_named(replace(config, node=name))


def _run_named(config: DaemonConfig) -> int:
    logs.set_up(f"daemon[{config.node}]", config.log_level, config.log_format)
    tracing.set_up("kvferry-sidecar", config.node)
    if config.die_with_parent:
        die_with_parent()
    go_first()
    os.umask(0o077)
    open_files.raise_limit()
    _, max_locked = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    # A sandbox may forbid raising the locked-memory limit, which only limits RDMA.
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (max_locked, max_locked))
    gc.freeze()  # Exempt start-up objects from garbage collection. Traversing every module would stall all hand-offs.
    with asyncio.Runner(loop_factory=ChannelLoop) as runner:
        runner.run(_serve_until_signalled(config))
    return 0


async def _serve_until_signalled(config: DaemonConfig) -> None:
    """Serve until a signal arrives, which also aborts an unfinished start. A second one cuts the saving of blocks short.

    Only SIGTERM hands the stores over to peers.
    """
    serving = cast("asyncio.Task[None]", asyncio.current_task())
    stop = asyncio.Event()
    node = None
    signals: list[int] = []
    parent = os.getppid()

    def is_hurried() -> bool:
        # An engine that has died is about to be restarted, and its new sidecar needs this one's sockets and disks.
        is_supervised = config.ready_fd is not None or config.die_with_parent
        return len(signals) > 1 or (is_supervised and os.getppid() != parent)

    def on_signal(number: int) -> None:
        signals.append(number)
        if node is None and not stop.is_set():
            serving.cancel()
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    with contextlib.suppress(asyncio.CancelledError):
        await configure_member(config.mtls_dir, config.directory)
        async with serve(config, is_hurried, lambda: signal.SIGTERM in signals) as node:
            for warning in security.list_warnings():
                log.warning("%s", warning)
            if config.ready_fd is not None:
                with contextlib.suppress(OSError):  # Writing to --ready-fd fails if the supervisor has stopped waiting.
                    os.write(config.ready_fd, b"\n")
            # Wait for a signal or the end of a drain. The runner cancels whichever task remains.
            waiting = [asyncio.create_task(event.wait()) for event in (stop, node.drained)]
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            log.info("stopping")


@contextlib.asynccontextmanager
async def serve(
    config: DaemonConfig, is_hurried: Callable[[], bool] = lambda: False, hands_over: Callable[[], bool] = lambda: False
) -> AsyncIterator[BasePool]:
    """Run a sidecar inside this context, and yield its primary pool, the one that exists from start-up.

    It uses the process's credentials, which :func:`run` chooses. On exit, the disk and object tiers save the blocks that
    they lack, and peers take them over if ``hands_over()``. Both end early once ``is_hurried()`` is True.
    """
    config = complete_addresses(config)
    require_reachable("--listen", config.listen, config.advertise)
    require_reachable("--data-listen", config.data_listen, config.data_advertise)
    _warn_if_hidden(config)
    async with contextlib.AsyncExitStack() as stack:
        sidecar = Sidecar(_with_defaults(config), stack, is_hurried)
        async with sidecar.running() as node:
            yield node
            sidecar.hands_over = hands_over()


def _require_writable(ready_fd: int) -> None:
    """Check --ready-fd before the sidecar opens a file of its own, which could get the same number."""
    with contextlib.suppress(OSError, OverflowError):
        if fcntl.fcntl(ready_fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
            return
    raise ConfigError(f"--ready-fd {ready_fd} is not open for writing", hint="Pass a pipe that the sidecar inherits.")


def _with_defaults(config: DaemonConfig) -> DaemonConfig:
    """Fill in the node name, which defaults to the host name.

    The name of a non-default socket directory is appended, so that several sidecars on one host get different names.
    """
    suffix = f"-{config.socket_dir.name}" if config.socket_dir != DEFAULT_SOCKET_DIR else ""
    return replace(config, node=config.node or socket.gethostname() + suffix)


def _warn_if_hidden(config: DaemonConfig) -> None:
    """Warn if the daemon announces a loopback address to a directory on another host."""
    control = config.advertise or config.listen
    if security.is_loopback(control) and config.directory and not security.is_loopback(config.directory):
        log.warning(
            "only this machine can reach the sidecar, but its directory is remote: %s. %s",
            logs.shown(control=control),
            HOST_HINT,
        )
