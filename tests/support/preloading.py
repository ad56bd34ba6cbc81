"""Starts Python processes as forks of one that has done their imports, which take most of a sidecar's or an engine's start.

Use ``Preloaded(python, *modules)`` as the interpreter of ``python -m`` or ``python -c`` in ``subprocess`` or ``asyncio``. The
result is a real child of the caller, but /proc shows the command line of the template from which it was forked.
The command may start with ``ip netns exec NAME``. All network namespaces share one template.
``KVFERRY_TEST_PRELOAD=off`` starts every process normally.
"""

import atexit
import ctypes
import gc
import importlib
import inspect
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import types

_PR_SET_CHILD_SUBREAPER = 36
_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_RECURSIVE_SLAVE = 0x84000
_IN_NAMESPACE = ("ip", "netns", "exec")
_MAX_TEMPLATES = 7
_UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "pass_fds", "shell", "start_new_session", "uid", "gid", "gids")
_execute_normally = subprocess.Popen._execute_child
_templates = {}  # by command, directory and environment, least recently used first
_lock = threading.Lock()


class Preloaded(str):  # noqa: SLOT000
    """The path of an interpreter whose processes start with ``modules`` imported.

    Processes share a template only if their environments are equal, apart from the variables that start with one of ``late``.
    The imports must not read those.
    """

    def __new__(cls, python, *modules, late=()):
        self = super().__new__(cls, python)
        self.modules = modules
        self.late = ("PYTEST_CURRENT_TEST", *late)
        return self


def preload_sidecar():
    return Preloaded(sys.executable, "kvferry.cli", "kvferry.kvstore.daemon")


def preload_router():
    return Preloaded(sys.executable, "kvferry.cli", "kvferry.router.main")


class _Template:
    def __init__(self, command, cwd, environment):
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:  # sys.stdout remembers whether it can seek, so it starts as a pipe.
            self._process = subprocess.Popen(command, cwd=cwd, env=dict(environment), stdin=theirs, stdout=subprocess.PIPE)
        assert self._socket.recv(1), f"{command} has exited with status {self._process.wait()}"

    def fork(self, request, fds):
        """Return the ID of a new process. The template forks twice, and this process adopts the orphan."""
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(self._socket, [json.dumps(request).encode()], fds)
            return int(self._socket.recv(16))
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def close(self):
        self._socket.close()
        self._process.kill()
        self._process.communicate()


def _execute_child(process, command, *others):
    """Replace the step in which Popen forks and executes. Popen still creates the pipes, and signals and reaps the child."""
    python = isinstance(command, list | tuple) and next((each for each in command if isinstance(each, Preloaded)), None)
    if not python:
        return _execute_normally(process, command, *others)
    namespace = command[3] if tuple(command[:3]) == _IN_NAMESPACE else ""
    prefix = (*_IN_NAMESPACE, namespace) if namespace else ()
    if tuple(command[: len(prefix) + 2]) not in ((*prefix, python, "-m"), (*prefix, python, "-c")):
        return _execute_normally(process, command, *others)
    options = inspect.signature(_execute_normally).bind(process, command, *others).arguments
    if any(map(options.get, _UNSUPPORTED_OPTIONS)) or os.environ.get("KVFERRY_TEST_PRELOAD") == "off":
        return _execute_normally(process, command, *others)
    environment = dict(options["env"] or os.environ)
    late = {name: environment.pop(name) for name in list(environment) if name.startswith(python.late)}
    arguments = list(map(str, command[len(prefix) + 1 :]))
    request = arguments, late, options["process_group"], os.getpriority(os.PRIO_PROCESS, 0), namespace
    pipes = [options[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
    fds = [own if fd < 0 else fd for own, fd in enumerate((pipes[0], pipes[3], pipes[5]))]
    template_command = str(python), "-m", __name__, *python.modules
    key = template_command, os.path.realpath(options["cwd"] or "."), frozenset(environment.items())
    with _lock:
        _templates[key] = _templates.pop(key, None) or _Template(*key)
        if len(_templates) > _MAX_TEMPLATES:
            _templates.pop(next(iter(_templates))).close()
        process.pid = _templates[key].fork(request, fds)
        process._child_created = True
    return process._close_pipe_fds(*pipes)


def _close_templates():
    while _templates:
        _templates.popitem()[1].close()


def _enter_namespace(name):
    """Join a network namespace and mount its sysfs, as ``ip netns exec`` does."""
    libc = ctypes.CDLL(None)
    fd = os.open(f"/var/run/netns/{name}", os.O_RDONLY)
    assert libc.setns(fd, _CLONE_NEWNET) == 0
    os.close(fd)
    assert libc.unshare(_CLONE_NEWNS) == 0
    assert libc.mount(b"", b"/", None, _MS_RECURSIVE_SLAVE, None) == 0
    assert libc.mount(name.encode(), b"/sys", b"sysfs", 0, None) == 0


def _serve():
    """Fork for each request on standard input. Returns only in the new processes."""
    with socket.socket(fileno=os.dup(0)) as requests:
        requests.send(b"+")
        while True:
            message, fds, *_ = socket.recv_fds(requests, 1 << 18, 3)
            if not message:
                os._exit(0)
            adopted = os.eventfd(0)
            if not (intermediate := os.fork()):
                break
            os.waitpid(intermediate, 0)
            os.eventfd_write(adopted, 1)
            for fd in (*fds, adopted):
                os.close(fd)
        if os.fork():
            os._exit(0)
        os.eventfd_read(adopted)
        os.close(adopted)
        for own, fd in enumerate(fds):
            os.dup2(fd, own)
            os.close(fd)
        sys.argv[:], late, group, priority, namespace = json.loads(message)
        if namespace:
            _enter_namespace(namespace)
        os.environ.update(late)
        os.setpriority(os.PRIO_PROCESS, 0, priority)
        if group >= 0:
            os.setpgid(0, group)
        requests.send(b"%d" % os.getpid())


def _run_program():
    """Run the module or the code that ``sys.argv`` gives after ``-m`` or ``-c``."""
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        main = types.ModuleType("__main__")
        sys.modules["__main__"] = main
        exec(sys.argv.pop(1), vars(main))  # noqa: S102


if __name__ == "__main__":
    gc.disable()
    for module in sys.argv[1:]:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    sys.stdout.flush()
    _serve()
    _run_program()
else:
    subprocess.Popen._execute_child = _execute_child
    atexit.register(_close_templates)
