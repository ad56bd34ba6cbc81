"""Three real SGLang servers that start their own sidecars keep their stores through a rolling restart."""

import json
import os
import signal
import time
from functools import partial

import pytest

from tests.sglang.support.servers import build_hicache_arguments, wait_for_instances
from tests.support.rolling_restarts import check_rolling_restart

pytestmark = pytest.mark.extended


def complete(router, tokens):
    response = router.generate(tokens).raise_for_status().json()
    return response["output_ids"], response["meta_info"]["cached_tokens"]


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
