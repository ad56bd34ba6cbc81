"""A ``kvferry up --engine vllm`` cluster. vLLM owns the KV blocks, so leaks and hand-offs are read from its metrics."""

from __future__ import annotations

import contextlib
import re
import secrets
from dataclasses import replace
from pathlib import Path

import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.system.e2e.cluster_process import ClusterProcess, children, command_line, wait_until
from tests.system.e2e.load import Ask

# A prefill instance holds KV that is never fetched for the connector's keep_seconds, for example after the router was killed.
_KEEP_SECONDS = 60.0
_BUSY_GAUGES = ("vllm:kv_cache_usage_perc", "vllm:num_requests_running", "vllm:num_requests_waiting")
# vLLM logs tracebacks when its engine is killed. Only an engine's own crash and errors from the connector are defects.
_DEFECT = re.compile(r"EngineCore encountered a fatal error|File \".*/workers/vllm/")


class VllmClusterProcess(ClusterProcess):
    """``NODE-vllm`` names an instance's API server, and ``NODE-worker`` its EngineCore."""

    def pid(self, name: str) -> int:
        if not name.endswith("-worker"):
            return super().pid(name)
        with contextlib.suppress(FileNotFoundError):
            for child in children(super().pid(name.removesuffix("worker") + "vllm")):
                if "EngineCore" in "".join(command_line(child)):
                    return child
        raise LookupError(f"no process {name}")

    def get_url(self, node: str) -> httpx.URL:
        ports = [each.removeprefix("--port=") for each in command_line(self.pid(f"{node}-vllm")) if each.startswith("--port=")]
        return httpx.URL(f"http://127.0.0.1:{ports[0]}")

    def read_metrics(self, node: str) -> dict[str, float]:
        text = self.http.get(self.get_url(node).join("/metrics"), timeout=30).raise_for_status().text
        return {sample.name: sample.value for family in text_string_to_metric_families(text) for sample in family.samples}

    def answer_alone(self, node: str, ask: Ask) -> Ask:
        """Return ``ask`` with the output of one instance that uses no cached or transferred KV."""
        body = {"prompt": ask.prompt, "max_tokens": ask.max_tokens, "cache_salt": secrets.token_hex(8)}
        url = self.get_url(node).join("/v1/completions")
        response = self.http.post(url, json={**body, "temperature": 0, "return_token_ids": True}).raise_for_status()
        return replace(ask, answer=response.json()["choices"][0]["token_ids"])

    def wait_whole(self, count: int) -> None:
        def is_whole() -> bool:
            with contextlib.suppress(httpx.TransportError):
                state = self.state()
                is_attached = all(node["pool"] and node["pool"]["total"] for node in state["nodes"])
                return is_attached and state["whole"] and [each["state"] for each in state["instances"]] == ["ready"] * count
            return False

        wait_until(is_whole, 400, f"all {count} instances are ready")

    def wait_quiet(self, seconds: float = 0.0) -> None:
        super().wait_quiet(seconds + _KEEP_SECONDS)
        for node in (name.removesuffix("-vllm") for name in self.list_processes() if name.endswith("-vllm")):
            wait_until(lambda node=node: self._is_idle(node), seconds + _KEEP_SECONDS, f"vLLM {node} holds no block or request")

    def _is_idle(self, node: str) -> bool:
        self.answer_alone(node, Ask([0], 1, []))  # vLLM updates its gauges only when it runs a step.
        return not any(map(self.read_metrics(node).__getitem__, _BUSY_GAUGES))

    def is_defect(self, log: Path, line: str) -> bool:
        return bool(_DEFECT.search(line)) if log.stem.endswith("-vllm") else super().is_defect(log, line)
