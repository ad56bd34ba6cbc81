"""Hosts in their own network namespaces, on a bridge in the namespace of the test process."""

import contextlib
import itertools
import subprocess
import sys

from tests.support.daemons import ROOT

_UNUSED_MAC = "02:00:00:00:00:01"


def is_namespace_new():
    """Return whether this process's network namespace has no addresses, which makes it safe to configure."""
    return not subprocess.check_output(["ip", "-oneline", "address"])


def _ip(*commands, within=()):
    subprocess.run([*within, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Network(contextlib.ExitStack):
    """Closing it stops every process on its hosts."""

    def __init__(self, logs):
        super().__init__()
        self._logs = logs
        self._numbers = itertools.count(2)
        _ip(
            "link set lo up",
            "link add name hub address 02:00:00:00:00:02 type bridge",
            "address add 192.0.2.1/24 dev hub",
            "link set hub up",
        )

    def add_host(self, name):
        """Return a host with an address that has not been used before."""
        return self.enter_context(Host(name, next(self._numbers), self._logs))


class Host(contextlib.ExitStack):
    def __init__(self, name, number, logs):
        super().__init__()
        self.name = name
        self.ip = f"192.0.2.{number}"
        self.log = logs / f"{name}.log"
        self.processes = {}
        # The namespace lives until this process sees its input close.
        command = ["unshare", "--net", "sh", "-c", "echo; read _"]
        holder = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        holder.stdout.readline()
        self._within = ("nsenter", f"--net=/proc/{holder.pid}/ns/net")
        _ip(f"link add name port{number} type veth peer name eth0 netns {holder.pid}", f"link set port{number} master hub up")
        _ip("link set lo up", f"address add {self.ip}/24 dev eth0", "link set eth0 up", within=self._within)

    def start(self, name, *command):
        """Start a process whose output goes to the host's log."""
        with self.log.open("ab") as log:
            process = subprocess.Popen([*self._within, "setpriv", "--pdeathsig=KILL", *command], stdout=log, stderr=log, cwd=ROOT)
        self.processes[name] = self.enter_context(process)
        self.callback(process.kill)
        return process

    def start_kvferry(self, command, *flags, module="kvferry.cli"):
        return self.start(command, sys.executable, "-m", module, command, *flags)

    @contextlib.contextmanager
    def losing_packets_to(self, other):
        """Silently drop what this host sends to ``other``. The opposite direction keeps working."""
        _ip(f"neighbour replace {other.ip} lladdr {_UNUSED_MAC} dev eth0 nud permanent", within=self._within)
        try:
            yield
        finally:
            _ip(f"neighbour delete {other.ip} dev eth0", within=self._within)
