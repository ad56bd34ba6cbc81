"""Discovers reference workers from their daemons' announcements and probes them with real hand-offs."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Any

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import Placement
from kvferry.errors import InternalError, ModelFilesError, NoWorkersError, Stage, UnknownModelError, Where
from kvferry.handoff import HandoffReport
from kvferry.keys import Namespace
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.router.backends.reference.jobs import Job, names_directory
from kvferry.router.backends.reference.request import ReferenceRequest
from kvferry.router.backends.reference.text import Piece, TextStream
from kvferry.router.backends.reference.tokenizer import Tokenizers
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.refusals import explain_with_refusal
from kvferry.router.request.run import Run
from kvferry.router.scheduling.index import Index
from kvferry.types import PROBE_PREFIX, NodeAddress, Role

_TOKENIZER_SECONDS = 60.0
_PROBE_SECONDS = 30.0
_PROBE_TOKENS = 2
_MIN_VOCAB_SIZE = 8
# A model stays known this long after its last worker left, so that requests wait for a restart instead of getting a 404.
_RETENTION_SECONDS = 120.0


class ReferenceBackend:
    """The backend for ``kvferry worker``. With ``tokenizers``, a pair becomes ready only once its tokenizer has loaded."""

    def __init__(
        self,
        cluster: Cluster,
        placement: Placement = Placement.PREFIX,
        tokenizers: Tokenizers | None = None,
        max_failovers: int = 2,
    ) -> None:
        self.clock = cluster.clock
        self._channels = cluster.channels
        self._drivers = cluster.drivers
        self._get_directory_error = cluster.get_directory_error
        self._registry = cluster.registry
        self._spawn = cluster.spawn
        self.cluster = cluster
        self.index = Index(cluster.directory, cluster.clock) if placement is not Placement.LOAD else None
        self._tokenizers = tokenizers
        self._max_failovers = max_failovers
        self._instances: dict[NodeAddress, Instance] = {}
        self._models: dict[str, tuple[WorkerInfo, float]] = {}  # The worker with the smallest context, and an expiry time.

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        known = self._instances
        self._instances = {}
        now = self.clock.now()
        self._models = {
            name: (each, min(end, now + _RETENTION_SECONDS)) for name, (each, end) in self._models.items() if end > now
        }
        for node in nodes:
            if (worker := node.worker) and not node.draining and worker.role is not Role.STORE:
                cached = known.get(node.address)
                self._instances[node.address] = cached if cached and cached.node == node else Instance.from_announcement(node)
                smallest, end = self._models.get(worker.model, (worker, now))
                if end < math.inf or worker.context < smallest.context:
                    self._models[worker.model] = worker, math.inf
        return list(self._instances.values())

    def create_run(
        self,
        job: Job,
        text: Callable[[], TextStream] = lambda: TextStream(lambda _: "", ()),
        idle_seconds: float = math.inf,
        only: Pair | None = None,
    ) -> Run[Piece]:
        """Create the run of a job. ``text`` creates each attempt's detokenizer; ``only`` forces one attempt on that pair."""
        return ReferenceRequest(
            job,
            self.index,
            text,
            idle_seconds,
            only,
            self._max_failovers,
            channels=self._channels,
            clock=self.clock,
            drivers=self._drivers,
            get_directory_error=self._get_directory_error,
            registry=self._registry,
            spawn=self._spawn,
        ).run

    async def probe(self, pair: Pair) -> HandoffReport:
        """Run a small request in a fresh namespace, so that nothing is cached and a hand-off must happen."""
        worker = pair.decode.worker
        await self._load_tokenizer(worker)
        length = min(2 * worker.layout.block_tokens + 1, min(worker.context, pair.prefill.worker.context) - _PROBE_TOKENS)
        now = self.clock.now()
        job = Job(
            id=PROBE_PREFIX + secrets.token_hex(8),
            model=pair.model,
            namespace=Namespace(PROBE_PREFIX + secrets.token_hex(16)),
            prompt=tuple(index % _MIN_VOCAB_SIZE for index in range(length)),
            sampling=SamplingParams(max_tokens=_PROBE_TOKENS, ignore_eos=True),
            stops=(),
            streams=False,
            arrived=now,
            deadline=now + _PROBE_SECONDS,
        )
        run = self.create_run(job, only=pair)
        async with aclosing(run.pieces()) as pieces:
            num_tokens = len([piece async for piece in pieces])
        if run.stats.report is None or num_tokens != _PROBE_TOKENS:
            why = f"it returned {num_tokens} of {_PROBE_TOKENS} tokens and {'a' if run.stats.report else 'no'} hand-off report"
            raise InternalError("the probe completed without a hand-off", where=Where(Stage.HANDOFF, pair.prefill.name), why=why)
        return run.stats.report

    def find_worker(self, model: str) -> WorkerInfo:
        """Return the model's worker with the smallest context. Raises UnknownModelError, or NoWorkersError if there are none."""
        workers = self.list_workers()
        if not workers:
            why = explain_with_refusal(self._registry.nodes())
            raise NoWorkersError(
                "no worker has been announced yet", where=Where(stage=Stage.ADMISSION), why=why, hint="See /ready."
            )
        matches = [each for each in workers if each.model == model] or [
            each for each in workers if names_directory(model, each.model_dir)
        ]
        if len(matches) != 1:
            hint = f"This router serves {', '.join(each.model for each in workers)}."
            raise UnknownModelError(f"model: {model!r} does not exist", hint=hint, field="model")
        return matches[0]

    def resolve_model(self, name: str) -> str:
        return self.find_worker(name).model

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        common = {"object": "model", "created": 0, "owned_by": "kvferry"}
        cards = [{"id": worker.model, **common, "max_model_len": worker.context} for worker in self.list_workers()]
        return 200, {"object": "list", "data": cards}

    def list_workers(self) -> list[WorkerInfo]:
        """Return one worker for each current or recent model."""
        return [worker for _, (worker, end) in sorted(self._models.items()) if end > self.clock.now()]

    async def _load_tokenizer(self, worker: WorkerInfo) -> None:
        try:
            if self._tokenizers is not None:
                async with running_timeout(_TOKENIZER_SECONDS):
                    await self._tokenizers.of(worker)
        except TimeoutError:
            what = f"loading the tokenizer in {worker.model_dir} timed out after {_TOKENIZER_SECONDS:g} s"
            raise ModelFilesError(what, hint="Check that the file system is responsive.") from None
