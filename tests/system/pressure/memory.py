"""``python -m tests.system.pressure.memory router|sidecar``: prints the resident memory of real processes under mixed traffic."""

import argparse
import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import aiohttp

from tests.fakes.vllm import free_port
from tests.system.pressure import traffic

_NUM_SAMPLES = 15


@contextlib.contextmanager
def start(*arguments):
    with subprocess.Popen([sys.executable, "-m", "kvferry.cli", *arguments, "--log-level=error", "--die-with-parent"]) as process:
        try:
            yield process
        finally:
            process.terminate()


def report(number, num_rounds, count, processes):
    """Print the memory of each process at regular points, without the shared memory of its pools."""
    if number % max(1, num_rounds // _NUM_SAMPLES) == 0:
        statuses = [
            dict(line.split(":", 1) for line in Path(f"/proc/{each.pid}/status").read_text().splitlines()) for each in processes
        ]
        # The kernel may reclaim file pages at any time, which would hide growth in a sum.
        sizes = [[int(status[name].split()[0]) / 1024 for name in ("RssAnon", "RssFile")] for status in statuses]
        print(f"{count}:", "; ".join(f"{heap:.1f} MiB anonymous, {files:.1f} MiB of files" for heap, files in sizes), flush=True)


async def soak_router(folder, num_rounds, long_bytes):
    port = free_port()
    async with traffic.start_engines(folder) as engines, traffic.open_session(f"http://127.0.0.1:{port}") as session:
        flags = [f"--{role}={each.url}" for role, each in zip(("prefill", "prefill", "decode", "decode"), engines, strict=True)]
        with start("router", f"--port={port}", "--directory-listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0", *flags) as router:
            while router.poll() is None:
                with contextlib.suppress(aiohttp.ClientError):
                    async with session.get("/ready", raise_for_status=True):
                        break
                await asyncio.sleep(0.2)
            for number in range(num_rounds + 1):
                report(number, num_rounds, f"{number * traffic.REQUESTS_PER_ROUND} requests", [router])
                await traffic.send_requests(session, engines, long_bytes=long_bytes)


def soak_sidecars(folder, num_rounds):
    paths = [folder / "sender", folder / "receiver"]
    with contextlib.ExitStack() as stack:
        flags = "--grow-pool", "--pool-bytes=4KiB", "--store-bytes=4MiB"
        sidecars = [stack.enter_context(start("daemon", f"--socket-dir={path}", *flags)) for path in paths]
        while not all(any(path.glob("*.sock")) for path in paths) and all(each.poll() is None for each in sidecars):
            time.sleep(0.2)
        load = traffic.SidecarTraffic(stack, *paths)
        for number in range(num_rounds + 1):
            report(number, num_rounds, f"{number * traffic.HANDOFFS_PER_ROUND} hand-offs", sidecars)
            load.run_round()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("process", choices=["router", "sidecar"])
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--long-bytes", type=int, default=24_000, help="the size of the router's long prompts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        if options.process == "router":
            asyncio.run(soak_router(directory, options.rounds, options.long_bytes))
        else:
            soak_sidecars(Path(directory), options.rounds)
