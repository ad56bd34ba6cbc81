"""What ``kvferry demo --engine vllm`` adds to a vLLM cluster: a single vLLM as baseline, and proof that KV was transferred."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

from kvferry.config import UpConfig
from kvferry.control import Empty
from kvferry.errors import InternalError
from kvferry.handoff import HandoffRecord, HandoffReport
from kvferry.launch.cluster import ProcessSpec, free_port
from kvferry.launch.gpus import list_gpus, place_on_gpus
from kvferry.launch.http import get
from kvferry.launch.vllm_cluster import HOST, list_parallel_flags, vllm_processes, vllm_server
from kvferry.proto.codec import api, rpc
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.types import RequestId, Role

_CALL_SECONDS = 10.0
_POLL_SECONDS = 0.25


class VllmDemo:
    """The processes of one demo run, and the hand-offs that it has shown so far."""

    def __init__(self) -> None:
        self._baseline_port = free_port(HOST, 0)
        self.baseline_url = f"http://{HOST}:{self._baseline_port}"
        self._shown: set[RequestId] = set()

    def processes(self, config: UpConfig, run_dir: Path, model_dir: Path, port: int) -> list[ProcessSpec]:
        """Return the cluster's processes and the single vLLM, which has no connector."""
        baseline = vllm_server(config, "single-vllm", model_dir, self._baseline_port, None)
        baseline = replace(baseline, arguments=(*baseline.arguments, *list_parallel_flags(config, Role.DECODE)))
        specs = [*vllm_processes(config, run_dir, model_dir, port), baseline]
        if gpus := list_gpus():  # In 16 bits, rounding alone would make the tokens differ.
            return place_on_gpus(specs, config, gpus, keeps_dtype=True)
        num_threads = max(1, len(os.sched_getaffinity(0)) // (config.prefill + config.decode))
        return [_start_quickly(spec, num_threads) if spec.module == baseline.module else spec for spec in specs]

    async def wait_for_baseline(self) -> None:
        """Wait until the single vLLM is healthy."""
        while (await asyncio.to_thread(get, f"{self.baseline_url}/health"))[0] != 200:  # noqa: ASYNC110 (another process)
            await asyncio.sleep(_POLL_SECONDS)

    async def take_handoff(self, directory: str) -> HandoffReport:
        """Return the report of the latest hand-off, from the sidecars listed in ``directory``.

        Raises:
            InternalError: No hand-off has completed since the last call, so the decode instance recomputed the prompt.
        """
        records = [record for record in await _list_handoffs(directory) if record.report.request not in self._shown]
        self._shown.update(record.report.request for record in records)
        latest = min(records, key=lambda record: record.age_seconds, default=None)
        if latest is None or latest.error is not None:
            raise InternalError(
                "no KV was transferred for the request",
                why=str(latest.error) if latest else "no sidecar reports a hand-off",
                hint="Run the demo with --run-dir DIR and read the logs in DIR/logs.",
            )
        return latest.report


def _start_quickly(spec: ProcessSpec, num_threads: int) -> ProcessSpec:
    """Skip compilation and the separate worker process, which take minutes to start on a small CPU, and share the cores."""
    defaults = {"VLLM_NO_USAGE_STATS": "1", "VLLM_ENABLE_V1_MULTIPROCESSING": "0", "OMP_NUM_THREADS": str(num_threads)}
    environment = (*spec.environment, *((name, os.environ.get(name, value)) for name, value in defaults.items()))
    return replace(spec, arguments=(*spec.arguments, "--enforce-eager"), environment=environment)


async def _list_handoffs(directory: str) -> list[HandoffRecord]:
    use_local_credentials(PeerRole.ADMIN)
    async with rpc.connect(directory) as channel:
        nodes = await rpc.call(channel, api.LIST_NODES, Empty(), _CALL_SECONDS, "directory")
    records: list[HandoffRecord] = []
    for node in nodes:
        async with rpc.connect(node.control) as channel:
            records += (await rpc.call(channel, api.GET_STATUS, Empty(), _CALL_SECONDS, str(node.address))).handoffs
    return records
