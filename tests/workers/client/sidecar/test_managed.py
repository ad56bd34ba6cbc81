"""The sidecar that an engine starts, with real processes in place of the engine's."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvferry.cli import main
from tests.support.process_table import find_processes, read_command

pytestmark = pytest.mark.slow

SERVER = """
import json, multiprocessing, os, sys, threading, time
from pathlib import Path
from kvferry.workers.session.embedded import locate_scratch
from kvferry.workers.session.managed import ManagedSidecar, derive_token
from kvferry.workers.session.managed_options import EngineFacts

def run_rank(rank):
    given = os.environ["GIVEN_DIR"]
    directory = Path(given) if given else locate_scratch(derive_token("one ID for all"))
    arguments = json.loads(os.environ["OPTIONS"]), directory, EngineFacts("127.0.0.1")
    thread = threading.Thread(target=ManagedSidecar, args=arguments, kwargs={"is_owner": rank == 0, "is_temporary": not given})
    thread.start()
    thread.join()
    os.write(1, f"{rank} {os.getpid()} {directory}\\n".encode())
    time.sleep(100)

for rank in range(2):
    multiprocessing.get_context("fork").Process(target=run_rank, args=(rank,)).start()
"""


def wait_until(condition, seconds=30):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


class Server:
    def __init__(self, options, given_dir):
        environment = os.environ | {"OPTIONS": json.dumps(options), "GIVEN_DIR": str(given_dir)}
        command = [sys.executable, "-c", SERVER]
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, process_group=0)

    def wait(self):
        _, pids, directories = zip(*sorted(self.process.stdout.readline().split() for _ in range(2)), strict=True)
        self.ranks = list(map(int, pids))
        [self.socket_dir] = set(map(Path, directories))
        return self

    def find_sidecars(self):
        return find_processes(f"--socket-dir={self.socket_dir}")

    def is_clean(self):
        return not self.socket_dir.exists() and not find_processes(str(self.socket_dir))


@pytest.fixture
def start():
    servers = []
    yield lambda given_dir="", **options: servers.append(Server(options, given_dir)) or servers[-1]
    for server in servers:
        os.killpg(server.process.pid, signal.SIGKILL)
        server.process.communicate()


def test_each_replica_gets_its_own_sidecar_which_is_cleaned_up_when_the_replica_is_killed(start):
    servers = first, second, third = [each.wait() for each in [start(), start(), start()]]
    assert len({each.socket_dir for each in servers}) == 3
    assert [len(each.find_sidecars()) for each in servers] == [1, 1, 1]  # They have outlived the threads that asked for them.
    os.kill(first.ranks[0], signal.SIGKILL)
    wait_until(first.is_clean)
    os.kill(second.process.pid, signal.SIGKILL)
    wait_until(lambda: second.is_clean() and not any(map(read_command, second.ranks)))
    assert (third.socket_dir / "control.sock").is_socket()
    for pid in (*third.ranks, *third.find_sidecars()):  # as SGLang shuts down
        os.kill(pid, signal.SIGKILL)
    wait_until(third.is_clean)


def test_killed_servers_sockets_are_removed_from_a_user_supplied_directory_and_other_files_stay(start, tmp_path):
    server = start(tmp_path / "s").wait()
    (server.socket_dir / "notes").touch()
    with socket.socket(socket.AF_UNIX) as last_rank:
        last_rank.bind(str(path := server.socket_dir / "engine.sock"))
        last_rank.listen()
        for pid in (*server.find_sidecars(), *server.ranks):
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: list(server.socket_dir.rglob("*.sock")) == [path])
    wait_until(lambda: [each.name for each in server.socket_dir.iterdir()] == ["notes"])


def test_crashed_sidecar_is_restarted_but_a_drained_one_is_not(start):
    server = start(store_bytes="1MiB", quota={"private-tenant": "50%"}).wait()
    [crashed] = server.find_sidecars()
    assert "private-tenant" not in read_command(crashed)
    assert "KVFERRY_QUOTA=private-tenant=50%" in Path(f"/proc/{crashed}/environ").read_text()
    os.kill(crashed, signal.SIGKILL)
    wait_until(lambda: set(server.find_sidecars()) - {crashed})
    wait_until(lambda: main(["drain", str(server.socket_dir)]) == 0)
    wait_until(server.is_clean)
    assert all(map(read_command, server.ranks))
