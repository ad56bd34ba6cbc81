"""Creates network namespaces. They have no names, so the kernel removes them even if the benchmark is killed."""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from kvferry.errors import ConfigError

_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_CURRENT = Path("/proc/thread-self/ns/net")


class Namespace:
    """A network namespace that lasts until it is closed and its processes have exited. Raises ConfigError without privileges."""

    def __init__(self) -> None:
        try:
            with _restoring_namespace():
                _call_libc("unshare", _CLONE_NEWNET)
                self._fd = os.open(_CURRENT, os.O_RDONLY)
        except OSError as error:
            hint = "Run it as root, or under `unshare --net --map-root-user`. A container needs --privileged."
            raise ConfigError("--links cannot create a network namespace", why=str(error), hint=hint) from error
        self.path = f"/proc/{os.getpid()}/fd/{self._fd}"

    def close(self) -> None:
        os.close(self._fd)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Put the sockets and processes that this thread creates in the block into the namespace."""
        with _restoring_namespace():
            _call_libc("setns", self._fd, _CLONE_NEWNET)
            yield

    def configure(self, tool: str, *commands: str) -> None:
        """Run commands of ``ip`` or ``tc``. Raises ConfigError if the tool is missing or the kernel refuses one."""
        try:
            with self.entered():
                subprocess.run([tool, "-batch", "-"], input="\n".join(commands), text=True, capture_output=True, check=True)
        except FileNotFoundError as error:
            raise ConfigError(f"--links needs `{tool}`, which is not on PATH", hint="Install iproute2.") from error
        except subprocess.CalledProcessError as error:
            hint = "The kernel needs veth, tun, sch_htb, cls_bpf and policy routing."
            raise ConfigError("--links cannot set up its network", why=error.stderr.strip(), hint=hint) from error

    def set_ipv4_option(self, name: str, value: str) -> None:
        with self.entered():
            Path("/proc/sys/net/ipv4", name).write_text(value)


def remount_sysfs() -> None:
    """Give this thread and its future threads a private /sys that lists the devices of their network namespace."""
    _call_libc("unshare", _CLONE_NEWNS)
    _call_libc("mount", None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)
    _call_libc("mount", b"sysfs", b"/sys", b"sysfs", ctypes.c_ulong(0), None)


@contextlib.contextmanager
def _restoring_namespace() -> Iterator[None]:
    with _CURRENT.open("rb") as original:
        try:
            yield
        finally:
            _call_libc("setns", original.fileno(), _CLONE_NEWNET)


def _call_libc(name: str, *arguments: object) -> None:
    if ctypes.CDLL(None, use_errno=True)[name](*arguments):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
