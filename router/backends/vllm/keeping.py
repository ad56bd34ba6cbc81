"""Notices that an instance of role ``both`` keeps no KV for hand-offs, and that it does again.

Such an instance has no KV connector, or has lost its sidecar. It then gets no prefills for others, so only a probe can show
that it has recovered.
"""

from __future__ import annotations

import logging
import math

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.vllm import bodies
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.types import Role

log = logging.getLogger(__name__)

# A single prefill can lose its KV for a reason of its own, such as an abort.
_MAX_UNKEPT = 3
_PROBE_SECONDS = 2.0
_MIN_RETRY_SECONDS = 2.0
_MAX_RETRY_SECONDS = 60.0
_PROBE_PROMPT = [0, 0]


class Keeping:
    """Maintains ``keeps_kv`` in the record of the instance behind ``client``."""

    def __init__(self, client: Client, *, clock: Clock, registry: Registry) -> None:
        self._client = client
        self._clock = clock
        self._registry = registry
        self._num_unkept = 0
        self._retry_seconds = 0.0
        self._retry_at = -math.inf

    def note_prefill(self, *, is_kept: bool) -> None:
        """Report whether the response to a prefill request has named KV."""
        self._num_unkept = 0 if is_kept else self._num_unkept + 1
        if is_kept:
            self._retry_seconds = 0.0
        self._publish(keeps_kv=self._num_unkept < _MAX_UNKEPT)

    def take_turn(self) -> bool:
        """Return whether a probe is due, and schedule the next one if so."""
        record = self._registry.records.get(self._client.name)
        if record is None or record.keeps_kv or self._clock.now() < self._retry_at:
            return False
        self._postpone()
        return True

    async def probe(self, model: str) -> dict[str, object]:
        """Prefill a tiny prompt, and return the parameters of its KV if that was kept. The caller must release it."""
        body = bodies.for_prefill({"model": model or None, "prompt": _PROBE_PROMPT, "temperature": 0})
        headers = {"content-type": "application/json", **self._client.key.get_headers()}
        try:
            async with running_timeout(_PROBE_SECONDS):
                status, answer = await self._client.fetch("/v1/completions", headers, body)
        except (TimeoutError, KvferryError):
            return {}
        if status != 200:  # It may require the key of a client, so the next prefill has to tell.
            self._publish(keeps_kv=self._retry_seconds >= _MAX_RETRY_SECONDS)
            return {}
        params, _ = bodies.read_prefill(answer)
        self.note_prefill(is_kept=bool(params))
        return params

    def _postpone(self) -> None:
        self._retry_seconds = double_delay(self._retry_seconds, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        self._retry_at = self._clock.now() + self._retry_seconds

    def _publish(self, *, keeps_kv: bool) -> None:
        record = self._registry.records.get(self._client.name)
        if record is None or record.instance.role is not Role.BOTH or record.keeps_kv == keeps_kv:
            return
        record.keeps_kv = keeps_kv
        fields = shown(instance=self._client.name)
        if keeps_kv:
            log.info("instance may prefill for others again: %s", fields)
        else:
            self._postpone()
            log.warning("instance keeps no KV for hand-offs; check its KV connector and its sidecar: %s", fields)
