"""The prompts of the hand-off tests, and assertions about instances."""

import math
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

from tests.fakes import verify
from tests.sglang.support.servers import PAGE_SIZE, wait_until
from tests.support.process_table import find_processes, list_descendants, read_command

NIXL = {"KVFERRY_DEVICE_PATH": "nixl", "UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
PAGE_BYTES = 3 * 2 * PAGE_SIZE * 2 * 16 * 4  # Of tiny_llama: layers, K and V, tokens, heads, head_dim, float32.

_rng = random.Random(0)
PROMPTS = [_rng.choices(range(256), k=length) for length in (900, 1, 15, 16, 17, 128, 129, *_rng.sample(range(2, 400), 41))]
PROMPTS += [PROMPTS[0][:320], PROMPTS[0][:333]]  # The prefill instance sends a cached prefix ahead of the rest.

rooms = count(1)


def read_tokens(response):
    assert response.status_code == 200, response.text
    body = response.json()
    return [each["output_ids"] for each in body] if isinstance(body, list) else body["output_ids"]


def generate_all(server, prompts):
    with ThreadPoolExecutor(8) as pool:
        return list(map(read_tokens, pool.map(server.generate, prompts)))


def count_pages(prompts):
    return sum(math.ceil(len(prompt) / PAGE_SIZE) for prompt in prompts)


def count_nixl_bytes(prefill):
    lines = prefill.sidecar.get("/metrics").text.splitlines()
    sent = [line for line in lines if line.startswith("kvferry_sidecar_transfer_bytes_total") and 'path="nixl"' in line]
    return sum(float(line.split()[-1]) for line in sent)


def count_sent_bytes(prefill):
    return prefill.sidecar.sum_metric("kvferry_sidecar_transfer_bytes_total")


def open_room(prefill):
    return {"bootstrap_host": "127.0.0.1", "bootstrap_port": prefill.bootstrap_port, "bootstrap_room": next(rooms)}


class Pair:
    """Drives two instances without a router, so that no retry can hide a failure."""

    def __init__(self, prefill, decode):
        self.prefill = prefill
        self.decode = decode

    def generate(self, *arguments, **fields):
        fields |= open_room(self.prefill)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self.prefill.generate, *arguments, **fields)
            return self.decode.generate(*arguments, **fields)


def wait_for_handoff(prefill, decode):
    """Wait until a pair works again. A rank that was frozen responds to HTTP before it has re-attached to its sidecar."""
    wait_until(lambda: Pair(prefill, decode).generate(PROMPTS[1], 1).is_success, "the pair hands off again")


def flush(server):
    wait_until(lambda: server.post("/flush_cache").is_success, "the cache is flushed")


def count_running(instance):
    return instance.get("/v1/loads").json()["loads"][0]["num_running_reqs"]


def count_held(instance):
    """Return the number of tokens whose KV an instance holds."""
    return sum(each["num_used_tokens"] for each in instance.get("/v1/loads").json()["loads"])


def count_prefilled(prefill):
    """Return the number of tokens that an instance has computed or found in its cache, without health checks."""
    batches = re.findall(r"#new-token: (\d+), #cached-token: (\d+)", prefill.log.read_text())
    return sum(int(new) + int(cached) for new, cached in batches if (new, cached) != ("1", "0"))


def generate_with_retraction(prefill, decode, *arguments, while_paused=lambda: None, **fields):
    """Return the response to a request that a pause retracts from the decode instance."""
    decode.post("/slow_down", forward_sleep_time=0.2)
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(Pair(prefill, decode).generate, *arguments, **fields)
        try:
            wait_until(lambda: count_running(decode), "decoding starts")
            decode.post("/pause_generation", mode="retract").raise_for_status()
            while_paused()
        finally:
            decode.post("/slow_down", forward_sleep_time=None)
            decode.post("/continue_generation")
    return response.result()


def assert_idle(*instances, seconds=60):
    """Wait until no engine has a request or a used page, and no sidecar has a grant or a held block."""

    def list_held(instance):
        loads = instance.get("/v1/loads").json()["loads"]
        queued = [each for load in loads for each in (load.get("disaggregation") or {}).items() if each[0].endswith("queue_reqs")]
        used = [(name, load[name]) for load in loads for name in ("num_used_tokens", "num_running_reqs", "num_waiting_reqs")]
        blocks = [
            line for line in instance.sidecar.get("/metrics").text.splitlines() if line.startswith("kvferry_sidecar_pool_blocks{")
        ]
        held = [line.rsplit(" ", 1) for line in blocks if '"free"' not in line and '"cached"' not in line]
        assert held
        assert queued or instance.mode == "both"
        return {name: value for name, value in queued + used + held if float(value)}

    deadline = time.monotonic() + seconds
    while any(held := list(map(list_held, instances))):
        assert time.monotonic() < deadline, f"not all blocks are returned: {held}"
        time.sleep(0.1)


def wait_until_seen_idle(router):
    """Wait until a router counts no request. One that has bypassed it counts as load until its next health check."""

    def is_idle():
        return not any(each["numRequests"] for each in verify.call(router.url, "ListInstances")["instances"])

    wait_until(is_idle, "the router sees idle instances", 30)


def find_sidecar(server):
    """Return the process and the socket directory of a server's only sidecar."""
    [pid] = set(find_processes("--ready-fd=")) & set(list_descendants(server.process.pid))
    return pid, Path(read_command(pid).partition("--socket-dir=")[2].partition("\0")[0])
