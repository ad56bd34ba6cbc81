"""Defines and supervises the processes of a single-host cluster.

:func:`processes` lists what to run. :class:`Cluster` starts the processes, restarts those that exit, and stops them all.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvferry.common.children import signal_child
from kvferry.common.installation import build_module_command
from kvferry.common.options import environment_of_children, to_arguments
from kvferry.common.waiting import shield
from kvferry.config import DaemonConfig, RouterConfig, UpConfig, WorkerConfig
from kvferry.errors import ConfigError, KvferryError
from kvferry.kvstore.progress import extend_wait
from kvferry.launch.leftovers import end_group, redirect_temp_files
from kvferry.launch.restart import GiveUp, RestartPolicy
from kvferry.types import Role
from kvferry.workers.session.guard import remove_dead_socket

_GRACE_SECONDS = 5.0
_SAVING_SECONDS = 10.0  # A sidecar that is saving its blocks shows progress twice in this time.
# Linux limits a Unix socket path to 107 bytes.
_MAX_RUN_DIR_BYTES = 107 - len("/decode-999/control.sock")
_TEMP_PREFIX = "kvferry-"
_LOCK = "run.lock"
_DIRECTORY_SOCKET = "directory.sock"
# The workers stop together with the router, so a longer grace period would not let any request finish.
ROUTER_STOP_SECONDS = 1
# How much of the end of a log is searched for an error message.
_LOG_TAIL_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """A process to run as ``python -m module arguments``. ``name`` identifies it in events and log file names.

    It inherits this process's environment, without the option variables and with ``environment`` added.
    """

    name: str
    arguments: tuple[str, ...]
    module: str = "kvferry.cli"
    environment: tuple[tuple[str, str], ...] = ()


def processes(config: UpConfig, run_dir: Path, model_dir: Path, port: int) -> list[ProcessSpec]:
    """Return the processes of a reference-engine cluster in start order: the router, then a daemon and worker per instance."""
    directory = directory_of(run_dir)
    router = RouterConfig(
        host=config.host,
        port=port,
        directory_listen=directory,
        request_timeout=config.request_timeout,
        placement=config.placement,
        stop_seconds=ROUTER_STOP_SECONDS,
        log_level=config.log_level,
        log_format=config.log_format,
        die_with_parent=True,
    )
    specs = [ProcessSpec("router", ("router", *to_arguments(router)))]
    for role, count, block_tokens in (
        (Role.PREFILL, config.prefill, config.prefill_block_tokens),
        (Role.DECODE, config.decode, config.decode_block_tokens),
    ):
        for number in range(count):
            node = f"{role.value}-{number}"
            daemon = configure_daemon(config, node, role, run_dir)
            # The worker stages its hand-offs in a quarter of its cache's size, and a sidecar allocates its pool at once.
            daemon = replace(daemon, store_bytes=config.pool_bytes, pool_bytes=-(-config.pool_bytes // 4), grow_pool=True)
            specs.append(ProcessSpec(f"{node}-daemon", ("daemon", *to_arguments(daemon))))
            specs.append(_worker_of(config, node, role, block_tokens, run_dir, model_dir))
    return specs


def directory_of(run_dir: Path) -> str:
    """Return the address of the embedded directory of the cluster that runs in ``run_dir``."""
    return f"unix:{run_dir / _DIRECTORY_SOCKET}"


def configure_daemon(config: UpConfig, node: str, role: Role, run_dir: Path) -> DaemonConfig:
    """Return the configuration of one instance's daemon."""
    daemon = DaemonConfig(
        node=node,
        socket_dir=run_dir / node,
        directory=directory_of(run_dir),
        pool_bytes=config.pool_bytes,
        arena_dir=config.arena_dir,
        quota=config.quota,
        bandwidth=config.bandwidth,
        path=config.path,
        verify=config.verify,
        streams=config.streams,
        **config.get_rdma_options(),
        log_level=config.log_level,
        log_format=config.log_format,
        die_with_parent=True,
    )
    if role.prefills:  # A decode instance receives its blocks by hand-off and would use storage tiers only to recompute.
        daemon = replace(daemon, object_url=config.object_url)
        if config.disk_dir:
            daemon = replace(daemon, disk_dir=config.disk_dir / node, disk_bytes=config.disk_bytes, disk_write=config.disk_write)
    return daemon


def _worker_of(config: UpConfig, node: str, role: Role, block_tokens: int, run_dir: Path, model_dir: Path) -> ProcessSpec:
    worker = WorkerConfig(
        role=role,
        model=str(model_dir),
        socket_dir=run_dir / node,
        dtype=config.dtype,
        block_tokens=block_tokens,
        context=config.context,
        log_level=config.log_level,
        log_format=config.log_format,
        die_with_parent=True,
    )
    if role.prefills:  # On a decode worker, the chunk size would limit the batch size.
        worker = replace(worker, chunk_tokens=config.chunk_tokens)
    return ProcessSpec(f"{node}-worker", ("worker", *to_arguments(worker)))


def free_port(host: str, port: int) -> int:
    """Reserve ``port``, or any free port if it is 0, and return its number. Raises ConfigError if it is unavailable.

    While this process lives, the kernel does not assign the port automatically, but a server can still bind it explicitly.
    """
    if not 0 <= port <= 65535:
        raise ConfigError(f"--port must be 0 to 65535, not {port}")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            in_use = error.errno == errno.EADDRINUSE
            raise ConfigError(
                f"cannot listen on port {port} of {host}",
                why=error.strerror or str(error),
                hint="Stop the process that uses it, or choose another with --port (0 selects a free port)."
                if in_use
                else "Check that --host is an address of this machine and that you may bind the port.",
            ) from error
        found = int(probe.getsockname()[1])
        probe.detach()  # The socket stays bound but never listens, so it does not block a server that sets SO_REUSEADDR.
        return found


@contextlib.contextmanager
def run_directory(chosen: Path | None) -> Iterator[Path]:
    """Yield the directory for sockets and logs: ``chosen``, which is kept, or a temporary directory that is removed on exit."""
    with contextlib.ExitStack() as stack:
        try:
            if chosen is None:
                run_dir = stack.enter_context(_temporary_directory())
            else:
                chosen.mkdir(parents=True, exist_ok=True)
                run_dir = chosen.resolve()
            (run_dir / "logs").mkdir(exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"cannot create the run directory {chosen or tempfile.gettempdir()}",
                why=error.strerror or str(error),
                hint="Set --run-dir.",
            ) from error
        if len(os.fsencode(run_dir)) > _MAX_RUN_DIR_BYTES:
            raise ConfigError(
                f"the path of the run directory {run_dir} is too long",
                why=f"the Unix sockets inside it limit it to {_MAX_RUN_DIR_BYTES} bytes",
                hint="Choose a shorter --run-dir.",
            )
        yield run_dir


@contextlib.contextmanager
def _temporary_directory() -> Iterator[Path]:
    """Yield a locked temporary directory and remove it on exit. Directories left by killed processes are removed first."""
    _remove_abandoned()
    directory = Path(tempfile.mkdtemp(prefix=_TEMP_PREFIX))
    try:
        with (directory / "unlocked").open("x") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            (directory / "unlocked").rename(directory / _LOCK)  # Other processes must never see the lock file unlocked.
            yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _remove_abandoned() -> None:
    """Remove this user's temporary run directories that are no longer locked by a process."""
    for lock_path in Path(tempfile.gettempdir()).glob(f"{_TEMP_PREFIX}*/{_LOCK}"):
        directory = lock_path.parent
        with contextlib.suppress(OSError):  # The directory is in use, or another process is removing it.
            if directory.lstat().st_uid == os.geteuid():
                with lock_path.open() as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(directory, ignore_errors=True)


class Cluster:
    """Supervises a set of processes, restarting each one with backoff when it exits.

    ``events`` receives one line per exit and restart. A configuration error in a process that has never run successfully fails
    the whole cluster, and :meth:`failed` raises it.
    """

    def __init__(self, specs: Sequence[ProcessSpec], run_dir: Path, events: Callable[[str], None]) -> None:
        self._specs = specs
        self._run_dir = run_dir
        self._events = events
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._temp_dirs: dict[str, Path] = {}
        self._supervisors: list[asyncio.Task[None]] = []
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def pids(self) -> dict[str, int]:
        """The IDs of the running processes, by name."""
        return {name: process.pid for name, process in self._running.items() if process.returncode is None}

    def log_path(self, name: str) -> Path:
        return self._run_dir / "logs" / f"{name}.log"

    async def start(self) -> None:
        self._supervisors = [asyncio.create_task(self._supervise(spec)) for spec in self._specs]

    async def failed(self) -> None:
        """Wait until the cluster fails permanently, and raise the cause."""
        await shield(self._failure)

    async def stop(self, impatient: asyncio.Event) -> None:
        """Stop all processes with SIGTERM, followed by SIGKILL after a grace period or as soon as ``impatient`` is set.

        The grace period lasts while a sidecar is saving its blocks. Temporary files and sockets are removed in any case.
        """
        for task in self._supervisors:
            task.cancel()
        await asyncio.gather(*self._supervisors, return_exceptions=True)
        alive = [process for process in self._running.values() if process.returncode is None]
        for process in alive:
            signal_child(process, signal.SIGTERM)
        ended = asyncio.create_task(_wait_for_all(alive))
        forced = asyncio.create_task(impatient.wait())
        seconds = _GRACE_SECONDS
        while seconds and not ended.done() and not forced.done():
            await asyncio.wait({ended, forced}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            seconds = max((extend_wait(self._run_dir / node, _SAVING_SECONDS) for node in self._list_running_nodes()), default=0)
        forced.cancel()
        for process in alive:
            if process.returncode is None:
                signal_child(process, signal.SIGKILL)
        await ended
        await asyncio.gather(*map(self._clean_up, list(self._temp_dirs)))
        for path in self._list_sockets():
            remove_dead_socket(path)

    def _list_running_nodes(self) -> list[str]:
        running = [name for name, process in self._running.items() if process.returncode is None]
        return [name.removesuffix("-daemon") for name in running if name.endswith("-daemon")]

    def _list_sockets(self) -> Iterator[Path]:
        """Yield the sockets of the directory, of each sidecar and of each engine's events. The user may keep others there."""
        yield self._run_dir / _DIRECTORY_SOCKET
        for node in (spec.name.removesuffix("-daemon") for spec in self._specs if spec.name.endswith("-daemon")):
            yield from self._run_dir.glob(f"{node}.events*")
            yield from (self._run_dir / node).rglob("*.sock")

    async def _clean_up(self, name: str) -> None:
        """End the descendants of a process that has exited, and remove their temporary files."""
        if name in self._running:
            await end_group(self._running[name].pid)
            del self._running[name]
        shutil.rmtree(self._temp_dirs.pop(name), ignore_errors=True)

    async def _supervise(self, spec: ProcessSpec) -> None:
        policy = RestartPolicy()
        while True:
            started = time.monotonic()
            temp_dir = self._temp_dirs[spec.name] = Path(tempfile.mkdtemp(prefix=".", dir=self._run_dir))
            with self.log_path(spec.name).open("ab") as log:
                log_start = log.tell()
                process = await asyncio.create_subprocess_exec(
                    *build_module_command(spec.module, *spec.arguments),
                    env=environment_of_children() | redirect_temp_files(temp_dir) | dict(spec.environment),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    process_group=0,  # Ctrl-C reaches only the supervisor, which then stops its children.
                )
            self._running[spec.name] = process
            status = await process.wait()
            await self._clean_up(spec.name)
            outcome = policy.ended(status, time.monotonic() - started)
            error = _read_last_error(self.log_path(spec.name), log_start)
            if isinstance(outcome, GiveUp):
                self._fail(ConfigError(f"{spec.name} cannot run", why=error or "see its log"))
                return
            cause = _describe_exit(status) + (f": {error}" if error else "")
            self._events(f"{spec.name} ended ({cause}); restarting in {outcome.seconds:g} s; see {self.log_path(spec.name)}")
            await asyncio.sleep(outcome.seconds)
            self._events(f"{spec.name} starts again")

    def _fail(self, error: KvferryError) -> None:
        if not self._failure.done():
            self._failure.set_exception(error)


async def _wait_for_all(alive: Sequence[asyncio.subprocess.Process]) -> None:
    for process in alive:
        await process.wait()


def _describe_exit(status: int) -> str:
    if status < 0:
        return f"killed by {signal.Signals(-status).name}"
    return f"status {status}"  # 0 does not imply success: vLLM exits with 0 after its engine dies.


def _read_last_error(log: Path, start: int) -> str:
    """Return the last kvferry error or uncaught exception in ``log`` after byte offset ``start``, or "" if there is none."""
    with log.open("rb") as file:
        file.seek(max(start, file.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
    own = next((line.removeprefix("kvferry: ") for line in reversed(lines) if line.startswith("kvferry: ")), "")
    crashed = any(line.startswith("Traceback") for line in lines)
    # The last line of a traceback names the exception.
    return own or (next((line for line in reversed(lines) if line.strip()), "") if crashed else "")
