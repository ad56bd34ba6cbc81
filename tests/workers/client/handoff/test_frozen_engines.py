"""An engine that was frozen until its session ended never shares a staging pool with its replacement."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np
import pytest

from tests.workers.conftest import SPEC, random_kv

# Ends its session, as the sidecar's keepalive would after 7 s, and stops before it notices. When it wakes, it finishes a copy.
FREEZING_ENGINE = """
import signal, sys
import kvferry
from tests.workers.conftest import SPEC, random_kv, run

client = kvferry.Client(SPEC, sys.argv[1])
session = client.register(random_kv(8, 4))._session


async def freeze():
    pool = session.memory.pool
    await session.attachment.channel.close()
    signal.raise_signal(signal.SIGSTOP)
    pool[:] = 255


run(freeze())
print("woken", flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL])
def test_replacement_engine_waits_until_a_frozen_engine_has_detached_from_the_pool(connect, start_sidecar, ending):
    sidecar = start_sidecar()
    source = random_kv(8, 4, seed=1)
    command = sys.executable, "-c", FREEZING_ENGINE, str(sidecar.path)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as frozen, ThreadPoolExecutor(1) as thread:
        try:
            assert os.WIFSTOPPED(os.waitpid(frozen.pid, os.WUNTRACED)[1])
            registering = thread.submit(connect(SPEC, sidecar).register, source)
            assert not wait([registering], 1.5).done
            frozen.send_signal(ending)
            sender = registering.result()
            target = np.zeros_like(source)
            sender.send("r", 8).write(range(8))
            connect().register(target).receive("r", range(8), sender.address).result()
            assert np.array_equal(target, source)
        finally:
            frozen.kill()
