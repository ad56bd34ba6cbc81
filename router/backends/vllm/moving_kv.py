"""Has the vLLM instance that a request is leaving hand off its KV, which a prefill request finds in its prefix cache."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

from kvferry.common.waiting import shield
from kvferry.errors import KvferryError
from kvferry.router.api.folds import Folds
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.claims import KvClaim, abandon_prefill, name_transfer
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.fleet.lag import running_timeout


class MovingKv:
    """The KV of a moving request's samples on the instance ``origin``.

    Args:
        path: With ``headers`` and the transfer parameters ``params``, what the prefill requests of all samples have in common.
    """

    def __init__(
        self, backend: VllmBackend, origin: Monitor, *, path: str, headers: Mapping[str, str], params: Mapping[str, Any]
    ) -> None:
        self._backend = backend
        self._origin = origin
        self._path = path
        self._headers = headers
        self._params = params
        self._claims: dict[int, KvClaim] = {}
        self._fetched: dict[int, dict[str, Any]] = {}

    def is_whole(self) -> bool:
        """Return whether kvferry's connector keeps the KV of every sample. Other connectors leave out that of the output."""
        return bool(self._fetched) and all(params and bodies.keepers(params)[1] for params in self._fetched.values())

    async def fetch(self, samples: Mapping[int, Mapping[str, Any]], seconds: float) -> dict[int, dict[str, Any]]:
        """Send the body of each sample, and return the transfer parameters of each, or of none if ``seconds`` do not suffice."""
        names = {sample: name_transfer(self._origin) for sample in samples}
        tasks = {}
        for sample, body in samples.items():
            self._claims[sample] = KvClaim(self._backend)
            self._claims[sample].name(names[sample])
            tasks[sample] = asyncio.create_task(self._send(sample, body, names[sample]))
        try:
            with contextlib.suppress(TimeoutError):
                async with running_timeout(seconds):
                    self._fetched = {sample: await shield(sending) for sample, sending in tasks.items()}
        finally:
            for sample, sending in tasks.items():
                if not sending.done():
                    abandon_prefill(self._backend, sending, is_named=names[sample] is not None)
        # Release the KV that the target is not told about. The source would otherwise wait for it before it exits.
        for sample, claim in self._claims.items():
            if not self._fetched.get(sample):
                claim.end()
        return dict(self._fetched)

    def note_output(self) -> None:
        """Record the target's first output. With several samples, that does not show whose KV it has dealt with."""
        if len(self._claims) == 1:
            [claim] = self._claims.values()
            claim.note_consumed()

    def release(self) -> None:
        for claim in self._claims.values():
            claim.end()

    async def _send(self, sample: int, body: Mapping[str, Any], name: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return the transfer parameters of a sample, which are empty if the instance kept no KV."""
        own_id = f"move-{self._backend.ids.draw(12)}"  # The original request still runs there under the client's ID.
        headers = {**self._headers, "x-request-id": own_id}
        if "request_id" in body:
            body = {**body, "request_id": own_id}
        outgoing = bodies.for_prefill(body, name, **self._params)
        try:
            _, answer = await self._origin.client.fetch(self._path, headers, outgoing)
        except KvferryError:
            return {}
        params, _ = bodies.read_prefill(await Folds().fold(answer))
        if params:
            self._origin.note_connector(bodies.keepers(params)[1])
        self._claims[sample].name(params)
        return params
