"""Hosts with their own names, /etc/hosts and routes, on a cluster network and a public one that lead nowhere else. Needs root."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time

CLUSTER = "192.0.2"
CLUSTER_IPV6 = "2001:db8"
PUBLIC = "198.51.100"


class Site(contextlib.ExitStack):
    """Closing it stops every process on its hosts."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self._hosts = []
        self._switch = self.enter_context(SiteHost("switch", folder / "switch", ""))
        for network in ("cluster", "public"):
            self._switch.run("ip", "link", "add", "name", network, "up", "type", "bridge")

    def add_host(self, name, *, is_public=False, versions=(4,)):
        """Return a host with these IP versions on the cluster's network. Only ``is_public`` gives it a default route."""
        number = len(self._hosts) + 2
        addresses = [f"{CLUSTER}.{number}" if version == 4 else f"{CLUSTER_IPV6}::{number}" for version in versions]
        host = self.enter_context(SiteHost(name, self._folder / f"host{number}", addresses[0]))
        host.addresses = addresses
        self._hosts.append(host)
        self._connect(host, "cluster", number, *addresses)
        if is_public:
            self._connect(host, "public", number, f"{PUBLIC}.{number}")
            host.run("ip", "route", "add", "default", "dev", "public")
        return host

    def _connect(self, host, network, number, *addresses):
        port = f"{network}{number}"
        self._switch.run("sh", "-c", f"ip link add name {port} up master {network} type veth peer name new netns {host.pid}")
        host.run("ip", "link", "set", "new", "name", network, "up")
        for address in addresses:
            suffix = "/64 nodad" if ":" in address else "/24"
            host.run("sh", "-ec", f"ip address add {address}{suffix} dev {network}")

    def wait_for(self, condition, seconds=120):
        """Return the first true result of ``condition``. Fail with the hosts' logs if a process exits or the time is over."""
        deadline = time.monotonic() + seconds
        while not (result := condition()):
            if time.monotonic() > deadline or any(host.has_lost_process() for host in self._hosts):
                raise AssertionError("\n".join(host.log.read_text()[-4000:] for host in self._hosts))
            time.sleep(0.5)
        return result

    def start_router(self, host, *command):
        """Start a router with a state directory of its own, and return the environment with which other hosts join it."""
        host.start(*command, env=os.environ | {"KVFERRY_STATE_DIR": str(host.folder / "state")})
        printed = self.wait_for(lambda: re.search(r"KVFERRY_TOKEN=(\S+)", host.log.read_text()))
        return os.environ | {"KVFERRY_TOKEN": printed[1]}


class SiteHost(contextlib.ExitStack):
    """As on Debian, its own name resolves to 127.0.1.1. It has no DNS."""

    def __init__(self, name, folder, ip):
        super().__init__()
        self.ip = ip
        self.folder = folder
        self.log = folder / "log"
        self.hosts_file = folder / "hosts"
        self._processes = []
        folder.mkdir()
        self.log.touch()
        self.hosts_file.write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        script = f"""
            hostname {name}
            mount --bind hosts /etc/hosts
            mount --bind nsswitch.conf /etc/nsswitch.conf
            ip link set lo up
            echo
            read _
        """
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-ec", script]
        holder = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=folder))
        assert holder.stdout.readline(), "cannot create the namespaces"
        self.pid = holder.pid
        self._within = ("nsenter", f"--target={self.pid}", "--net", "--uts", "--mount", "--wd=.")

    def run(self, *command, check=True, **options):
        return subprocess.run([*self._within, *command], stdout=subprocess.PIPE, text=True, check=check, **options).stdout

    def start(self, *command, **options):
        command = [*self._within, "setpriv", "--pdeathsig=KILL", *command]
        with self.log.open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, process_group=0, **options)
        self._processes.append(self.enter_context(process))
        self.callback(_kill_group, process.pid)
        return process

    def stop(self, process):
        self._processes.remove(process)
        process.terminate()
        process.wait()

    def has_lost_process(self):
        return any(process.poll() is not None for process in self._processes)

    def post(self, path, **body):
        """Return the response of this host's router on port 8080, or {} if it does not listen yet."""
        command = ["curl", "--silent", "--noproxy", "*", "--max-time", "120", "--header", "content-type: application/json"]
        return json.loads(self.run(*command, "--data", json.dumps(body), f"http://127.0.0.1:8080{path}", check=False) or "{}")

    def list_listening_addresses(self):
        lines = self.run("ss", "--listening", "--tcp", "--numeric", "--no-header").splitlines()
        return {line.split()[3].rpartition(":")[0].strip("[]").removeprefix("::ffff:") for line in lines}


def _kill_group(pid):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
