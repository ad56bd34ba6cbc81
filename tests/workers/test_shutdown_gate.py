"""An owner and its child, as real processes, outlive SIGTERM while their gate is closed."""

import contextlib
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

# The child holds the gate until its standard input ends.
SCRIPT = """
import os, signal, sys, time
from kvferry.workers.shutdown_gate import create_gate, find_gate

for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda *_: os._exit(0))
gate = create_gate()
gate.guard_process()
if os.fork():
    gate.watch()
else:
    gate = find_gate()
    gate.guard_process()
    gate.hold()
    print(os.getpid(), flush=True)
    while not gate.is_leaving:
        time.sleep(0.01)
    print("leaving", flush=True)
    sys.stdin.read()
    gate.release()
while True:
    time.sleep(0.05)
"""


@pytest.fixture
def engine():
    with subprocess.Popen(
        [sys.executable, "-c", SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0
    ) as owner:
        try:
            yield SimpleNamespace(owner=owner, child=int(owner.stdout.readline()))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(owner.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("receiver", "ending"), [("group", "release"), ("child", "release"), ("owner", "second signal"), ("owner", "death")]
)
def test_engine_survives_sigterm_until_it_is_allowed_to_exit_is_signaled_again_or_a_child_dies(engine, receiver, ending):
    owner = engine.owner
    os.kill({"group": -owner.pid, "owner": owner.pid, "child": engine.child}[receiver], signal.SIGTERM)
    assert owner.stdout.readline() == b"leaving\n"
    with pytest.raises(subprocess.TimeoutExpired):
        owner.wait(0.6)
    if ending == "release":
        owner.stdin.close()
    elif ending == "second signal":
        owner.terminate()
    else:
        os.kill(engine.child, signal.SIGKILL)
    assert owner.wait(30) == 0
