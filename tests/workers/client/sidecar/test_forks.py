"""A trainer that forks. Each test has its own process, because gRPC decides only once how it handles forks."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, os, signal, sys, time
import numpy as np
import kvferry

STATE = {"a": np.arange(4)}
SPEC = kvferry.KVSpec("m", layers=1, heads=1, head_dim=4, dtype="float32")
KV = np.zeros((1, 2, 4, 16, 1, 4), np.float32)

def run_forked(work):
    sys.stdout.flush()
    if not (pid := os.fork()):
        signal.alarm(60)
        work()
        sys.exit()
    assert (status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) == 0, status

def print_error(call):
    try:
        call()
    except kvferry.KvferryError as error:
        print(type(error).__name__, error)
"""


def run(code, before="", **variables):
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"} | variables
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", before + PRELUDE + code]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran


@pytest.mark.parametrize("before", ["", "import grpc"])
def test_forked_children_run_no_grpc_threads_and_leave_the_parent_working(before):
    code = """
def check_threads():
    assert len(os.listdir("/proc/self/task")) == 1

with kvferry.Client(SPEC) as client:
    handle, cache = client.publish_weights("v1", STATE), client.register(KV)
    with client.open_weights(handle):
        for _ in range(5):
            run_forked(check_threads)  # Each child leaves both contexts on its way out.
    client.fetch_weights(handle, STATE)
    cache.send("request", 1).write([0])
    cache.receive("request", [1], cache.address).result()
"""
    assert not run(code, before).stderr


def test_forking_data_loader_works_in_every_epoch():
    code = """
from torch.utils.data import DataLoader

with kvferry.Client() as client:
    for epoch in range(10):
        client.publish_weights(f"epoch-{epoch}", STATE)
        assert list(DataLoader(range(4), num_workers=2, multiprocessing_context="fork")) == [0, 1, 2, 3]
"""
    assert "fork" not in run(code).stderr


def test_inherited_client_raises_in_a_forked_child_instead_of_hanging():
    code = """
def use_clients():
    print_error(kvferry.Client)
    print_error(lambda: client.publish_weights("v2", STATE))
    print_error(pending.result)
    asyncio.run(unused.close())

client, unused = kvferry.Client(SPEC), kvferry.AsyncClient()
pending = client.register(KV).send("request", 1)
run_forked(use_clients)
"""
    new, *inherited = run(code).stdout.splitlines()
    assert new.startswith("InvalidRequestError")
    assert "its parent had started gRPC" in new
    assert ["cannot be used after a fork" in line for line in inherited] == [True, True]


def test_forked_child_can_create_a_client_if_the_parent_has_not_used_one():
    code = """
def publish():
    with kvferry.Client() as own:
        print(own.fetch_weights(own.publish_weights("v1", STATE), STATE))

with kvferry.Client():
    run_forked(publish)
"""
    assert '"v1"' in run(code).stdout


@pytest.mark.parametrize(
    ("before", "variables", "cause"),
    [
        ("import grpc; channel = grpc.insecure_channel('unix:unused')", {}, "gRPC was running before the first client"),
        ("", {"GRPC_ENABLE_FORK_SUPPORT": "1"}, "GRPC_ENABLE_FORK_SUPPORT is on"),
    ],
)
def test_fork_warns_once_if_grpcs_handlers_cannot_be_turned_off(before, variables, cause):
    code = """
with kvferry.Client() as client:
    client.publish_weights("v1", STATE)
    for _ in range(2):
        if not (pid := os.fork()):
            os._exit(0)
        os.kill(pid, signal.SIGKILL)  # gRPC's handlers may have crashed or blocked it.
        os.waitpid(pid, 0)
"""
    assert run(code, before, **variables).stderr.count(f"forked processes may crash, because {cause}") == 1
