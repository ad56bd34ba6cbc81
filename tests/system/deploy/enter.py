"""Turns this process into a container, in the order that runc uses. Its argument is a JSON specification from runtime.py."""

import ctypes
import json
import os
import resource
import sys
import warnings  # noqa: F401 - os.execvpe imports it, by which time the root has changed.
from pathlib import Path

_libc = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_RDONLY = 0x1
_MS_REMOUNT = 0x20
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_PR_SET_KEEPCAPS = 8
_PR_CAPBSET_DROP = 24
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION_3 = 0x20080522
CAPABILITIES = {"DAC_OVERRIDE": 1, "IPC_LOCK": 14}


def _call(name, *arguments):
    converted = [ctypes.c_ulong(each) if isinstance(each, int) else each for each in arguments]
    if getattr(_libc, name)(*converted):
        raise OSError(ctypes.get_errno(), f"{name}{arguments}: {os.strerror(ctypes.get_errno())}")


def join_network(file):
    """Move this thread into the network namespace of an open file."""
    _call("setns", file.fileno(), _CLONE_NEWNET)


def _change_root(root, mounts):
    _call("unshare", _CLONE_NEWNS)
    _call("mount", None, b"/", None, _MS_REC | _MS_PRIVATE, None)
    for path, (source, _) in sorted(mounts.items()):
        target = Path(root + path)
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch() if Path(source).is_file() else target.mkdir(exist_ok=True)
        _call("mount", source.encode(), bytes(target), None, _MS_BIND | _MS_REC, None)
    for path, (_, is_read_only) in mounts.items():
        if is_read_only:
            _call("mount", None, (root + path).encode(), None, _MS_BIND | _MS_REMOUNT | _MS_RDONLY, None)
    os.chroot(root)
    os.chdir("/")


def _drop_privileges(uid, gid, names):
    kept = {CAPABILITIES[name] for name in names}
    for number in set(range(int(Path("/proc/sys/kernel/cap_last_cap").read_text()) + 1)) - kept:
        _call("prctl", _PR_CAPBSET_DROP, number, 0, 0, 0)
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _call("prctl", _PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setgroups([gid])
    os.setgid(gid)
    os.setuid(uid)
    mask = sum(1 << number for number in kept)
    # Effective and permitted, but neither inheritable nor ambient.
    _call("capset", (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)(mask, mask))


if __name__ == "__main__":
    spec = json.loads(sys.argv[1])
    os.umask(0o022)
    with Path(spec["network"]).open() as namespace:
        join_network(namespace)
    _change_root(spec["root"], spec["mounts"])
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (65536, 65536))
    _drop_privileges(spec["uid"], spec["gid"], spec["capabilities"])
    os.execvpe(spec["command"][0], spec["command"], spec["env"])  # noqa: S606
