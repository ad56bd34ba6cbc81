"""``kvferry up --engine sglang``."""

import sys

from tests.sglang.checks import PROMPTS, read_tokens
from tests.sglang.servers import ports, wait_until


def test_up_serves_and_fills_the_store(fleet, servers, model):
    port = next(ports)
    command = [sys.executable, "-m", "tests.sglang", "up", "--engine=sglang", f"--model={model}", f"--port={port}"]
    options = ["--dtype=float32", "--pool-bytes=4MiB", "--store-bytes=8MiB", f"--run-dir={servers.directory}"]
    up = servers.start("up", command + options, port, ready_path="/ready").wait()
    try:
        assert read_tokens(up.generate(PROMPTS[0])) == fleet.expected[0]
        wait_until(lambda: up.sum_metric("kvferry_namespace_blocks") >= 900 // 16, "the prompt is stored")
    finally:
        up.process.terminate()
        assert up.process.wait(60) == 0
