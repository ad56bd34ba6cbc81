"""SGLang servers that start their own sidecars."""

import json
import os
import signal

import pytest

from tests.sglang.support.checks import PROMPTS, find_sidecar, generate_all
from tests.sglang.support.servers import wait_until
from tests.support.process_table import find_processes, get_parent
from tests.vllm.support.fleet import expected_tokens

pytestmark = pytest.mark.extended


@pytest.mark.healthy_fleet
def test_servers_run_and_clean_up_their_own_sidecars(servers, model):
    router = servers.start_router("router")
    options = {"is_managed": True, "router": router, "KVFERRY_STAGING_BYTES": "4MiB"}
    prefill = servers.start_instance(
        "prefill", "prefill", tp_size=2, KVFERRY_SIDECAR=json.dumps({"directory": router.directory}), **options
    )
    decode = servers.start_instance("decode", "decode", KVFERRY_SIDECAR="true", KVFERRY_DIRECTORY=router.directory, **options)
    servers.verify_fleet(prefill, decode)
    for server in (prefill, decode, router):
        server.wait()
    prompts = PROMPTS[4:7]
    assert generate_all(router, prompts) == [expected_tokens(model, [prompt])[0] for prompt in prompts]

    (first, first_dir) = find_sidecar(prefill)
    (_, second_dir) = find_sidecar(decode)
    os.kill(get_parent(first), signal.SIGKILL)
    os.kill(decode.process.pid, signal.SIGKILL)
    wait_until(lambda: not any(each.exists() or find_processes(str(each)) for each in (first_dir, second_dir)), "nothing is left")
