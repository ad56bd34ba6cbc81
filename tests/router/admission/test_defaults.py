"""On default flags, HTTP clients get what one engine would give them: bursts, priorities, and no harm from other clients."""

import asyncio
import contextlib
import json
import os
import re
import socket
import time
from pathlib import Path

import aiohttp
import pytest

from kvferry.bench.router.routers import build_own_command, spawn
from kvferry.common import open_files
from tests.fakes.cluster import eventually
from tests.fakes.vllm import FakeVllm, free_port, listening, vllm_cluster
from tests.router.admission.bursts import LONG_PROMPT, connect, two_models, wait_for_arrival


@pytest.mark.slow
async def test_burst_of_600_is_served_and_locks_out_no_other_model_or_tenant():
    hold = asyncio.Event()
    async with two_models({}, {"hold": hold}) as router, connect(router) as post:
        burst = [post(stream=True, kv_namespace="batch") for _ in range(600)]
        await wait_for_arrival(router, burst)
        assert await post(model="other") == 200
        chat = post(kv_namespace="chat")
        await wait_for_arrival(router, [*burst, chat])
        hold.set()
        assert set(await asyncio.gather(chat, *burst)) == {200}


@pytest.mark.parametrize("urgency", [{"priority": -1}, {"priority": "-1"}, {"headers": {"X-Vllm-Priority": "-1"}}], ids=str)
async def test_urgent_request_reaches_the_engine_while_background_prompts_wait(urgency):
    hold = asyncio.Event()
    async with vllm_cluster([{"hold": hold}], [{}]) as router, connect(router) as post:
        asked = router.prefill[0].asked
        background = [post(prompt=f"{number}{LONG_PROMPT}") for number in range(5)]
        await wait_for_arrival(router, background)
        urgent = post(prompt="urgent", **urgency)
        await eventually(lambda: len(asked) >= 3, "a third request has reached the engine")
        [sent] = [each for each in asked if each.body["prompt"] == "urgent"]
        assert int(sent.headers.get("x-vllm-priority") or sent.body["priority"]) == -1
        hold.set()
        assert set(await asyncio.gather(urgent, *background)) == {200}


@pytest.mark.parametrize("victim", [{"kv_namespace": "chat"}, {"model": "other"}], ids=str)
async def test_queue_that_fills_the_memory_does_not_lock_out_large_requests_of_others(victim):
    hold = asyncio.Event()
    async with two_models({"hold": hold}, {}, max_inflight_bytes=4 << 20) as router, connect(router) as post:
        flood = []
        for number in range(14):
            flood.append(post(prompt=f"{number}{LONG_PROMPT}"))
            await wait_for_arrival(router, flood)
        other = post(prompt=LONG_PROMPT, **victim)
        await wait_for_arrival(router, [*flood, other])
        hold.set()
        assert await other == 200
        statuses = await asyncio.gather(*flood)
        assert statuses == sorted(statuses)
        assert await router.counted('rejected_requests_total{why="bytes"}') == statuses.count(429) >= 6


def build_request(**fields):
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": LONG_PROMPT}], **fields}).encode()
    head = b"POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n"
    return head % len(body) + body


def read_cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_10000_requests_of_400_kb_stay_within_the_stated_memory(tmp_path):
    open_files.raise_limit()
    prefill = FakeVllm({}, hold=asyncio.Event())
    port = free_port()
    loop = asyncio.get_running_loop()
    uploads = asyncio.Semaphore(1000)  # More would overflow the kernel's own queues and buffers.
    refusals = []
    flood = build_request()
    others = {5000: build_request(kv_namespace="chat"), 7000: build_request(priority=-1)}

    async def send(request):
        with socket.socket() as sock:
            sock.setblocking(False)
            async with uploads:
                await loop.sock_connect(sock, ("127.0.0.1", port))
                await loop.sock_sendall(sock, request)
            sent_at = time.monotonic()
            response = await loop.sock_recv(sock, 4096)
        refusals.append((int(response.split()[1]), time.monotonic() - sent_at))

    async def count(name):
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://127.0.0.1:{port}/metrics") as response:
                return sum(map(float, re.findall(rf"\nkvferry_{name}\S* (\S+)", await response.text())))
        return 0

    async def is_ready():
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://127.0.0.1:{port}/ready") as response:
                return response.ok

    async def keep_busy():
        while True:
            prefill.steps += 1  # Otherwise the engine would count as hung.
            await asyncio.sleep(0.5)

    async def has_settled():
        await asyncio.sleep(0.5)
        return len(refusals) + len(prefill.asked) + await count("queued_requests") == 10_000

    async with listening(prefill) as first, listening(FakeVllm({})) as second:
        command = [*build_own_command([first], [second], tmp_path), f"--port={port}"]
        async with spawn(command, tmp_path / "router.log") as router, asyncio.TaskGroup() as tasks:
            await eventually(is_ready, "the router is ready", 60)
            stepping = tasks.create_task(keep_busy())
            idle_cpu = read_cpu_seconds(router.pid)
            clients = [tasks.create_task(send(others.get(number, flood))) for number in range(10_000)]
            await eventually(has_settled, "each request waits or was refused", 300)
            status = await asyncio.to_thread(Path(f"/proc/{router.pid}/status").read_text)
            flood_cpu = read_cpu_seconds(router.pid)
            for _ in range(200):
                await send(flood)
            cpu_per_refusal = (read_cpu_seconds(router.pid) - flood_cpu) / 200
            refused_others = [number for number in others if clients[number].done()]
            for task in (stepping, *clients):
                task.cancel()
    peak_mib = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10
    seconds = sorted(each for _, each in refusals[:-200])
    later_seconds = sorted(each for _, each in refusals[-200:])[100]
    print(f"{peak_mib} MiB; {len(seconds)} refused, after {seconds[len(seconds) // 2]:.2f} s (at most {seconds[-1]:.2f} s)")
    print(
        f"{flood_cpu - idle_cpu:.1f} CPU s; one more after {later_seconds * 1e3:.1f} ms, with {cpu_per_refusal * 1e3:.1f} CPU ms"
    )
    assert peak_mib <= 330 + 1.3 * 1024
    assert {status for status, _ in refusals} == {429}
    assert len(seconds) < 8500
    assert not refused_others
    assert later_seconds < 0.25
    assert cpu_per_refusal < 0.01
