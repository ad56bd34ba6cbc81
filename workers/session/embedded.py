"""Runs a sidecar as a child of a client or an engine rank, so that it does not share their GIL, and restarts it if it fails."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

from kvferry.common.backoff import double_delay
from kvferry.common.installation import build_module_command
from kvferry.common.interpreter import require_python_311
from kvferry.common.options import ENV_PREFIX, environment_of_children
from kvferry.common.supervisor import restarting
from kvferry.errors import ConfigError, Stage, Where
from kvferry.kvstore.numa import reset_memory_policy
from kvferry.kvstore.progress import extend_wait
from kvferry.security.tokens import TOKEN_VARIABLE
from kvferry.workers.session import guard
from kvferry.workers.session.sidecar_options import format_flags, format_value, name_settings, normalize_options

log = logging.getLogger(__name__)

SECRET_OPTIONS = ("directory", "object_url", "quota", "bandwidth")
"""The sidecar options that can contain a password or a tenant's private cache namespace.

The sidecar gets them as environment variables, because flags are visible in ps.
"""

# The default options of a sidecar that the Python client starts for itself. It uses little memory at first. Its KV store is
# allocated on first use, and its pool for transfers grows when the client registers a KV cache.
_CLIENT_DEFAULTS = {"store_bytes": "1GiB", "pool_bytes": "1MiB", "grow_pool": True}
_ROUTINE = re.compile(r"\b(DEBUG|INFO)\b")
# The longest parent directory that leaves room for a pool's sockets within the length limit of a Unix socket path.
_MAX_PARENT_BYTES = 60
_STOP_SECONDS = 10.0
_MIN_PAUSE_SECONDS = 0.5
_MAX_PAUSE_SECONDS = 30.0
_HEALTHY_SECONDS = 60.0  # If a sidecar ran this long before it failed, the restart backoff is reset to its minimum.


class SidecarProcess:
    """A supervised ``kvferry daemon``, whose output goes to this module's logger. It ends when this process does.

    A sidecar that exits with status 0 has been drained or told to stop, and is not restarted.

    Args:
        options: The daemon's options by field name, including ``socket_dir``.
        environment: The daemon's environment.
        scratch: A directory that is created at the start, and removed at the end even if both processes are killed.
            Without one, only the sockets in ``socket_dir`` are removed.
        cpus: The CPUs on which the sidecar may run, with the default NUMA memory policy. Without them, it inherits both from the
            thread that calls :meth:`launch`.
    """

    _STOP_SIGNAL = signal.SIGTERM

    def __init__(
        self, options: Mapping[str, object], environment: Mapping[str, str], scratch: Path | None, cpus: set[int] | None = None
    ) -> None:
        hidden = {name: options[name] for name in SECRET_OPTIONS if name in options}
        self._flags = list(format_flags({name: value for name, value in options.items() if name not in hidden}))
        self._environment = {**environment, **{ENV_PREFIX + name.upper(): format_value(value) for name, value in hidden.items()}}
        # Drop Prometheus' multiprocess variables, or the sidecar's metrics would go to the engine's files and appear in the
        # engine's /metrics.
        for name in ("PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"):
            self._environment.pop(name, None)
        self._scratch = scratch
        self._socket_dir = Path(str(options["socket_dir"])).expanduser()
        self._cpus = cpus
        self._process: subprocess.Popen[str] | None = None
        self._last_line = ""
        self._ready: Future[None] = Future()
        self._ready.set_running_or_notify_cancel()
        self._stopping = threading.Event()
        # The kernel signals the sidecar when the thread that started it exits, so the supervising thread lives as long as the
        # sidecar.
        self._thread = threading.Thread(target=self._supervise, name="kvferry-sidecar", daemon=True)

    def launch(self) -> Future[None]:
        """Start the sidecar. The result is set once it listens, or is a ConfigError if its first start fails."""
        self._thread.start()
        return self._ready

    def close(self) -> None:
        """End the sidecar, and wait until it is gone."""
        for _ in self._end():
            time.sleep(0.01)

    def _end(self) -> Iterator[None]:
        """Terminate the sidecar, and yield repeatedly until it has exited, so that the caller can sleep between checks.

        Waiting on a helper thread instead would fail at interpreter exit, when no thread can start.
        """
        self._stopping.set()
        deadline = time.monotonic() + _STOP_SECONDS
        terminated = None
        while self._thread.is_alive():
            if time.monotonic() > deadline:  # The sidecar may still be saving its blocks.
                deadline += extend_wait(self._socket_dir, _STOP_SECONDS)
            if (process := self._process) is not None and time.monotonic() > deadline:
                process.kill()
            elif process is not None and process is not terminated:
                terminated = process
                process.send_signal(self._STOP_SIGNAL if self._ready.done() else signal.SIGTERM)
            yield

    def _supervise(self) -> None:
        why = "it was stopped"
        try:
            with ExitStack() as stack:
                if self._cpus:
                    reset_memory_policy()
                    with suppress(OSError):
                        os.sched_setaffinity(0, self._cpus)
                if self._scratch is None:
                    lifeline = stack.enter_context(guard.remove_after_exit(self._socket_dir, only_sockets=True))
                else:
                    lifeline = _create_scratch(self._scratch, stack)
                self._keep_running((lifeline,))
            why = name_settings(self._last_line.removeprefix("kvferry: ")) or why
        except (OSError, ValueError, subprocess.CalledProcessError) as error:
            why = str(error)
        finally:
            if not self._ready.done():
                error_where = Where(stage=Stage.START)
                self._ready.set_exception(ConfigError("the embedded sidecar did not start", where=error_where, why=why))

    @restarting("the restarting of the sidecar")
    def _keep_running(self, inherited: tuple[int, ...]) -> None:
        pause = _MIN_PAUSE_SECONDS
        while not self._stopping.is_set():
            started = time.monotonic()
            try:
                status = self._run(inherited)
            except Exception as error:
                if self._process is not None:  # It would keep the next sidecar from starting.
                    self._process.kill()
                    self._process.wait()
                if not self._ready.done():
                    self._last_line = str(error)
                    return
                if not isinstance(error, OSError):
                    raise
                outcome = f"could not be started ({error})"
            else:
                if self._stopping.is_set() or not self._ready.done():
                    return
                if status == 0:
                    log.warning("the sidecar was drained or told to stop, so it is not restarted")
                    return
                outcome = f"exited with status {status}"
            if time.monotonic() - started > _HEALTHY_SECONDS:
                pause = _MIN_PAUSE_SECONDS
            log.warning("the sidecar %s; restarting it in %g s", outcome, pause)
            if self._stopping.wait(pause):
                return
            pause = double_delay(pause, _MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS)

    def _run(self, inherited: tuple[int, ...]) -> int:
        """Run one sidecar and return its exit status."""
        ours, theirs = os.pipe()
        with open(ours, "rb", buffering=0) as ready:  # noqa: PTH123
            try:
                command = build_module_command("kvferry.cli", "daemon", *self._flags, "--log-format=text")
                process = self._process = subprocess.Popen(
                    guard.tie([*command, f"--ready-fd={theirs}"]),
                    env=self._environment,
                    pass_fds=[theirs, *inherited],
                    stdin=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    errors="replace",
                    start_new_session=True,  # A separate session keeps the terminal's Ctrl-C from reaching the sidecar.
                )
            finally:
                os.close(theirs)
            reader = threading.Thread(target=self._forward, args=(process.stderr,), name="kvferry-sidecar-log", daemon=True)
            reader.start()
            if ready.read(1) and not self._ready.done():
                self._ready.set_result(None)
        status = process.wait()
        reader.join(_STOP_SECONDS)  # Wait for the sidecar's last log line, which says why it has exited.
        return status

    def _forward(self, output: IO[str]) -> None:
        with output:
            for line in map(str.rstrip, output):
                self._last_line = line
                log.log(logging.INFO if _ROUTINE.search(line) else logging.WARNING, "%s", line)


class EmbeddedSidecar(SidecarProcess):
    """The private sidecar of a client that was given no address. ``KVFERRY_*`` environment variables do not set its options."""

    _STOP_SIGNAL = signal.SIGINT  # Closing a client does not wait for peers to take over its store.

    def __init__(self, options: Mapping[str, object]) -> None:
        hint = "Run `kvferry daemon` from an environment with a newer Python, and pass its --socket-dir as address=."
        require_python_311("a client's embedded sidecar", hint)
        given = normalize_options(options)
        scratch = locate_scratch(secrets.token_hex(4))
        self.socket_dir = Path(str(given.get("socket_dir", scratch))).expanduser()
        merged = _CLIENT_DEFAULTS | given | {"socket_dir": self.socket_dir}
        wanted = {name: value for name, value in merged.items() if value is not False}
        access = {TOKEN_VARIABLE: os.environ.get(TOKEN_VARIABLE, "")}
        super().__init__(wanted, environment_of_children() | access, scratch if self.socket_dir == scratch else None)

    async def start(self) -> None:
        """Start the process and wait until it listens. Raises ConfigError."""
        await asyncio.wrap_future(self.launch())

    async def stop(self) -> None:
        """End the process and remove its sockets."""
        for _ in self._end():
            await asyncio.sleep(0.01)


def locate_scratch(name: str) -> Path:
    """Return the path of a temporary socket directory."""
    parent = tempfile.gettempdir()
    return Path(parent if len(os.fsencode(parent)) + len(name) - 8 <= _MAX_PARENT_BYTES else "/tmp", f"kvferry-{name}")  # noqa: S108


def _create_scratch(path: Path, stack: ExitStack) -> int:
    """Create a temporary directory that is removed when ``stack`` closes, and return a descriptor for the sidecar to inherit.

    If this process is killed instead, a watchdog removes the directory once all processes that have the descriptor have exited.
    """
    path.mkdir(mode=0o700)
    stack.callback(shutil.rmtree, path, ignore_errors=True)
    return stack.enter_context(guard.remove_after_exit(path))
