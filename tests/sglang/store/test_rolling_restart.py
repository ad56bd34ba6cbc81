"""Three real SGLang servers that start their own sidecars keep their stores through a rolling restart."""

import contextlib
import json
import os
import signal
import time
from functools import partial

import pytest

from kvferry.control import HAND_OVER_SECONDS
from tests.sglang.support.checks import find_sidecar
from tests.sglang.support.servers import build_hicache_arguments, wait_for_instances, wait_until
from tests.support.rolling_restarts import check_rolling_restart

pytestmark = pytest.mark.extended


def complete(router, tokens):
    response = router.generate(tokens).raise_for_status().json()
    return response["output_ids"], response["meta_info"]["cached_tokens"]


def resume(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def test_rolling_restart_by_sigterm_keeps_the_cached_tokens(servers):
    router = servers.start_router("router")
    sidecar = json.dumps({"directory": router.directory, "store_bytes": "256MiB"})
    flags = *build_hicache_arguments(), "--max-total-tokens=16384"
    pool = [servers.start_instance(f"s{number}", "both", *flags, is_managed=True, KVFERRY_SIDECAR=sidecar) for number in range(3)]

    def restart(server):
        os.kill(server.process.pid, signal.SIGTERM)
        server.process.wait(30)  # This is Kubernetes' default grace period.
        server.start()
        wait_for_instances(router, *pool)

    wait_for_instances(router, *pool)
    check_rolling_restart(partial(complete, router), [partial(restart, each) for each in pool], partial(time.sleep, 3))


def test_second_signal_ends_the_wait_for_a_frozen_sidecar(servers):
    server = servers.start_instance("s", "both", is_managed=True, KVFERRY_SIDECAR="true").wait()
    sidecar, _ = find_sidecar(server)
    os.kill(sidecar, signal.SIGSTOP)
    servers.callback(resume, sidecar)
    os.kill(server.process.pid, signal.SIGTERM)
    wait_until(lambda: server.get("/health").status_code == 503, "the server is leaving")
    time.sleep(1)  # Two signals in quick succession count as one.
    assert "Gracefully exiting" not in server.log.read_text()
    os.kill(server.process.pid, signal.SIGTERM)
    wait_until(lambda: "Gracefully exiting" in server.log.read_text(), "SGLang's own shutdown begins", HAND_OVER_SECONDS / 2)
