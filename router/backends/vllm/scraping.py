"""Fetches the few metrics of a vLLM instance that the router reads.

Formatting all of them, mostly histograms, holds the API server's GIL and thus delays its requests and tokens.
"""

from __future__ import annotations

import contextlib
import re
from urllib.parse import urlencode

from kvferry.errors import PeerUnavailableError
from kvferry.router.backends.proxy.client import Client

_NAMES = (
    "cache_config_info",
    "generation_tokens_total",
    "kv_cache_usage_perc",
    "num_requests_running",
    "num_requests_waiting",
    "num_requests_waiting_by_reason",
    "prompt_tokens_total",
    "request_success_total",
    "kvferry_feature_left_out",
    "kvferry_first_tokens_total",
    "kvferry_lost_prompts_total",
    "kvferry_prompt_tokens_total",
    "kvferry_received_prompts_total",
    "kvferry_timed_prefill_seconds_total",
    "kvferry_timed_prefill_tokens_total",
)
# The slash leads to prometheus_client's own application, which can select metrics.
SELECTION_PATH = "/metrics/?" + urlencode([("name[]", f"vllm:{name}") for name in _NAMES])
_SELECTED_LINE = re.compile(rf"\nvllm:(?:{'|'.join(_NAMES)})\b.*".encode())


class Scraper:
    """Falls back to all metrics if an instance cannot select any, as with several API servers or the Rust frontend."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._can_select = True

    def reset(self) -> None:
        """Try a selection again, because the instance may have restarted with other settings."""
        self._can_select = True

    async def scrape(self) -> bytes:
        """Return the metrics in Prometheus's text format. Raises PeerUnavailableError."""
        if self._can_select:
            with contextlib.suppress(PeerUnavailableError):  # A proxy may respond with a server error to an unknown path.
                _, text = await self._client.fetch(SELECTION_PATH)
                if b"\nvllm:" in text:
                    return text
            self._can_select = False
        _, text = await self._client.fetch("/metrics")
        return b"".join(_SELECTED_LINE.findall(text))  # The monitor searches the text once for each metric.
