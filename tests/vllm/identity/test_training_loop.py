"""A trainer updates real vLLM instances for 20 steps under traffic, while an instance and the router fail."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import pytest

import kvferry
from tests.fakes import verify
from tests.fakes.vllm import free_port
from tests.support.daemons import ROOT
from tests.support.preloading import preload_router
from tests.support.tiny_models import tiny_llama
from tests.support.training_loop import Checkpoints, run_training_loop, wait_until
from tests.vllm.support.deployment import Deployment
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import get_pid, ready

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


class Router:
    """A router process that can be killed and started again at the same addresses."""

    def __init__(self, deployment):
        port = free_port()
        key_file = deployment.folder / "admin.key"
        key_file.write_text(verify.ADMIN_KEY)
        self.url = f"http://127.0.0.1:{port}"
        self._flags = (f"--port={port}", f"--directory-listen={deployment.target}", f"--admin-key-file={key_file}")
        self._process = None

    async def start(self):
        self._process = await asyncio.create_subprocess_exec(
            preload_router(), "-m", "kvferry.cli", "router", *self._flags, cwd=ROOT
        )

    def count_ready(self):
        return sum(each["state"] == "ready" for each in verify.call(self.url, "ListInstances").get("instances", ()))

    async def kill(self):
        self._process.kill()
        await self._process.wait()

    async def restart(self):
        await self.kill()
        await self.start()


def kill_with_children(pid):
    children = [child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    for child in children:
        kill_with_children(int(child))


@pytest.mark.parametrize("roles", [("both", "both"), ("prefill", "decode", "decode")], ids=["pool", "fixed roles"])
async def test_each_rollout_has_the_tokens_of_the_weights_that_it_names(tmp_path, roles):
    model = tiny_llama(tmp_path / "original", head_dim=32)
    loop = asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        router = Router(deployment)
        await router.start()
        stack.push_async_callback(router.kill)
        instances = [await deployment.start(f"{role}{index}", model, "") for index, role in enumerate(roles)]
        await ready([instance.url for instance in instances])
        await asyncio.to_thread(wait_until, lambda: router.count_ready() == len(instances), "all instances are ready", 60)

        async def replace_instance():
            kill_with_children(get_pid(instances[1].url))
            instances[1].sidecar.kill()
            replacement = await deployment.start(f"{roles[1]}{len(roles)}", model, "")
            await ready([replacement.url])

        def train():
            with kvferry.Client() as trainer:
                return run_training_loop(
                    router.url,
                    Checkpoints(tmp_path, head_dim=32),
                    num_instances=len(instances),
                    replace_instance=lambda: asyncio.run_coroutine_threadsafe(replace_instance(), loop).result(),
                    restart_router=lambda: asyncio.run_coroutine_threadsafe(router.restart(), loop).result(),
                    publish=trainer.publish_weights,
                )

        rollouts = await asyncio.to_thread(train)
        assert len({version for rollout in rollouts for version in rollout.versions or ()}) >= 20
        assert "no decode instance requested" not in instances[0].log.read_text()
