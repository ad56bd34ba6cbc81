"""One life of an engine with its API servers, and what its sidecar announces."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import EngineInfo, NodeInfo, WorkerInfo
from kvferry.types import NodeAddress, Role
from tests.sim.loop import Life, Process
from tests.sim.rollout.adapter import HAS_PROOF
from tests.sim.rollout.control import Control
from tests.sim.rollout.scheduler import Scheduler
from tests.sim.rollout.sglang import SglangServer
from tests.sim.rollout.vllm import VllmServer
from tests.sim.rollout.weight_names import CHECKPOINT_PREFIX

_LAYOUT = Layout(1, 2, 1, 8, DType.FLOAT16, 16)
_ROLES = {"p": Role.PREFILL, "d": Role.DECODE, "b": Role.BOTH}


class Instance:
    """The instance that fills ``slot`` until it exits.

    Attributes:
        is_plain: It is an SGLang without ``--disaggregation-mode``, which neither sends nor receives KV.
        weights_name: What the engine knows its weights as. ``settings.weights`` is what they are.
        announced_weights: What routers can learn of them.
        control: Its pauses and updates, if the run has a trainer.
        offers: The job of each open offer and the function that ends it, by name.
        num_sidecar_losses: While this is positive, it neither sends nor receives KV.
        handoffs: How many prompts it has "received" and "lost".
        crashed_by: The request that has ended it, if any.
        changed_at: When it last started, changed, or began or ceased to have a fault.
        troubled_at: When it last gave a router a reason to blame it.
    """

    def __init__(self, world, slot, settings):
        self._world = world
        self.slot = slot
        self.name = f"{slot}-{sum(each.slot == slot for each in world.instances)}"
        self.host = slot if world.plan.keeps_urls else self.name
        self.url = f"http://{self.host}"
        self.role = _ROLES[slot[0]]
        self.kind = world.plan.engine
        self.decodes = self.role.decodes
        self.is_plain = self.kind == "sglang" and self.role is Role.BOTH
        self.settings = settings
        self.has_plugin = settings.release != "0.3"
        self.has_proof = HAS_PROOF and settings.release == "current"
        is_unnamed = world.trainer and world.plan.engine == "vllm"
        self.weights_name = CHECKPOINT_PREFIX + settings.weights if is_unnamed else settings.weights
        self.announced_weights = self.weights_name
        self.started_at = world.now()
        self.is_draining = False
        self.is_terminating = False
        self.num_sidecar_losses = 0
        self.handoffs = Counter()
        self.left_at = math.inf
        self.died_at = math.inf
        self.pauses = []
        self.crashed_by = ""
        self.changed_at = world.now() or -math.inf
        self.troubled_at = self.changed_at  # Its URL has refused connections until now.
        self.connections = {}
        self.offers = {}
        self.process = world.context.copy().run(Process, self.name, world.loop)
        self.scheduler = Scheduler(world, self)
        self.control = Control(world, self) if world.trainer else None
        server = VllmServer if world.plan.engine == "vllm" else SglangServer
        self.servers = [server(world, self) for _ in range(settings.num_servers)]
        for each in self.servers if self.has_proof else ():
            each.app.servers.peers = [other.app.servers.serve for other in self.servers if other is not each]
        self.node = None
        self.stalled_peers = ()
        self._reported = {}
        self._reported_tokens = {}
        self.announce()

    @property
    def is_dead(self):
        return self.process.life is Life.DEAD

    @property
    def is_frozen(self):
        return self.process.life is Life.STOPPED

    @property
    def is_stalled(self):
        return self.is_frozen or self.scheduler.num_hangs > 0

    @property
    def is_leaving(self):
        return self.left_at < math.inf

    @property
    def is_serving(self):
        if self.control and (self.control.holds(None) or not self.knows_weights):
            return False
        return not (self.is_dead or self.is_stalled or self.is_leaving or self.scheduler.num_pauses or self.num_sidecar_losses)

    @property
    def knows_weights(self):
        return self.weights_name.removeprefix(CHECKPOINT_PREFIX) == self.settings.weights

    def announce(self):
        kind = self.kind
        # SGLang's fingerprint does not follow updates. Routers read its weight version instead.
        revision = self.announced_weights if kind == "vllm" else ""
        if self.control and not revision.startswith(CHECKPOINT_PREFIX):
            revision = ""  # Nor does that of vLLM, once its weights have a version.
        fingerprint = Fingerprint("m", revision, f"float16, vLLM's, plain, {self.settings.block_size} tokens a block")
        worker = WorkerInfo(self.role, "", "m", "", 0, _LAYOUT, fingerprint)
        address = NodeAddress(self.host, self.name)
        engine = EngineInfo(kind, self.url, 1, worker)
        self.node = NodeInfo(address, f"{self.host}:1", DataEndpoint(self.host, "", ""), None, self.is_draining, engine)
        self.node = replace(self.node, stalled_peers=self.stalled_peers)

    async def shut_down(self):
        """Return when the instance exits by itself after SIGTERM."""
        server = self._world.rng.choice(self.servers)
        await (server.app.departure.wait(self._has_handoffs) if self.has_proof else server.shut_down_as_released())

    def count_reported(self, rank):
        """Return a rank's running requests, as of the scheduler's last report."""
        if not self.scheduler.num_hangs:
            self._reported[rank] = self.scheduler.count_jobs(rank)
        return self._reported.get(rank, 0)

    def count_reported_tokens(self, rank):
        """Likewise for the tokens in its KV cache."""
        if not self.scheduler.num_hangs:
            self._reported_tokens[rank] = self.scheduler.count_used_tokens(rank)
        return self._reported_tokens.get(rank, 0)

    def describe_start(self, job):
        return replace(self.settings, adapter=job.adapter)

    def decline(self, name):
        self.scheduler.declined.add(name)
        self.scheduler.kept.pop(name, None)

    def change(self, **changes):
        self.settings = replace(self.settings, **changes)
        self.changed_at = self._world.now()

    def is_intact_since(self, moment):
        has_fault = self.is_dead or self.is_stalled or self.is_leaving or self.control.is_broken
        return not has_fault and self.troubled_at < moment

    def was_paused(self, since, until):
        return any(start <= until and since <= end for start, end in self.pauses)

    def note_trouble(self):
        self.changed_at = self._world.now()
        self.troubled_at = self._world.now()

    def note_fault(self):
        self.note_trouble()
        for connection in self.connections:
            connection.note_fault()
        # A router asks an instance whether an abort was an operator's, so a fault just after one still concerns the request.
        for history in self._world.histories.values():
            for owner in history.list_owners():
                if owner.instance is self and owner.job.is_aborted and not history.task.done():
                    owner.failed_at = min(owner.failed_at, self._world.now())

    def exit(self):
        self._world.log(f"{self.name} exits")
        self.died_at = self._world.now()
        self.process.kill()
        for connection in [*self.connections]:
            connection.reset()

    async def _has_handoffs(self):
        return bool(self.offers or self.scheduler.kept)
