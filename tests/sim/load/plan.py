"""Draws the models, routers and clients of a run from its seed. Times are in seconds from the start of the run."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from random import Random

HEAVY_TENANT = "batch"
RIVAL_TENANT = "rival"
LIGHT_TENANT = "chat"
START_SECONDS = 1.5
_WARM_UP_SECONDS = 6.0


@dataclass(frozen=True)
class Client:
    """Sends ``num_requests`` requests of one shape, each ``think_seconds`` after the previous one has ended.

    Attributes:
        num_shared_tokens: The leading prompt tokens that are its tenant's system prompt.
        urgency: Higher is more urgent. None omits the field ``priority``.
        patience_seconds: It disconnects from a request that takes longer.
    """

    start: float
    num_prompt_tokens: int
    num_output_tokens: int
    num_requests: int = 1
    think_seconds: float = 0.0
    num_shared_tokens: int = 0
    tenant: str = HEAVY_TENANT
    urgency: int | None = None
    is_urgent: bool = False
    patience_seconds: float = math.inf
    streams: bool = True
    num_samples: int = 1


@dataclass(frozen=True)
class Pod:
    role: str
    start: float = 0.0
    end: float = math.inf


@dataclass
class Model:
    """A model with its instances and its traffic. ``load`` names the main part of that traffic."""

    name: str
    load: str
    prefill_rate: int  # Tokens per second.
    step_seconds: float
    max_batch: int
    has_priorities: bool
    pods: list[Pod] = field(default_factory=list)
    clients: list[Client] = field(default_factory=list, repr=False)
    outage: tuple[float, float] | None = None

    def count_pods(self, role):
        return sum(each.role == role for each in self.pods)

    def size_client(self, start, prefill_seconds, decode_seconds, **fields):
        """Return a client whose requests take these times on an idle instance."""
        num_prompt_tokens = max(16, round(prefill_seconds * self.prefill_rate))
        num_output_tokens = max(2, round(decode_seconds / self.step_seconds))
        return Client(round(start, 3), num_prompt_tokens, num_output_tokens, **fields)


@dataclass
class Plan:
    seed: int
    engine: str
    router_starts: list[float]
    weights: dict[str, int]
    has_cache_feeds: bool
    announces_batches: bool  # Otherwise vLLM has an earlier release of the plug-in.
    has_metrics: bool = True  # Otherwise vLLM runs with --disable-log-stats.
    reports_steps: bool = False  # vLLM does from release 0.7 of the plug-in.
    max_inflight_bytes: int | None = None
    models: list[Model] = field(default_factory=list, repr=False)


def get_load(seed):
    return _CYCLE[seed % len(_CYCLE)]


def draw_plan(seed, plain_share):
    """Return the plan of a seed. That share of SGLang's seeds has plain servers."""
    rng = Random(seed)
    engine = rng.choice(("vllm", "vllm", "sglang"))
    plan = Plan(
        seed,
        engine,
        router_starts=[0.0] * rng.choice((1,) * 9 + (2, 2, 3)),
        weights=rng.choice(({}, {LIGHT_TENANT: 10, RIVAL_TENANT: 4}, {HEAVY_TENANT: 4, LIGHT_TENANT: 4})),
        has_cache_feeds=rng.random() < 0.7,
        announces_batches=engine == "sglang" or rng.random() < 0.8,
    )
    load = get_load(seed)
    busy = _draw_model(rng, "busy", load)
    start = START_SECONDS
    if rng.random() < 0.4:  # Otherwise the load meets routers that have measured nothing.
        busy.clients += [busy.size_client(start, seconds, 0.3, num_requests=3) for seconds in (0.05, 0.4)]
        start += _WARM_UP_SECONDS
    seconds = _LOADS[load](rng, busy, start)
    _add_bystanders(rng, busy, start, seconds)
    if load == "shared_prompt" or rng.random() < 0.25:
        role = "prefill" if load == "shared_prompt" else rng.choice(("prefill", "decode"))
        busy.pods.append(Pod(role, round(start + rng.uniform(0.3, 0.4) * seconds, 3)))
    plan.models.append(busy)
    num_neighbours = 1 if load == "flood" else rng.choice((0, 0, 1, 1, 1, 2))
    for number in range(num_neighbours):
        plan.models.append(_draw_neighbour(rng, plan, f"other{number}", start, seconds))
    rng.shuffle(plan.models)
    if engine == "vllm" and plan.announces_batches:
        plan.has_metrics = rng.random() < 0.7
    if len(busy.clients) >= 400 and rng.random() > 0.5:
        plan.max_inflight_bytes = 16 << 20  # That is about 290 requests.
    plan.reports_steps = plan.announces_batches and Random(f"steps {seed}").random() < 0.8
    rng = Random(f"pool {seed}")
    if rng.random() < (0.4 if engine == "vllm" else plain_share):
        add_pool = _pool_pods if engine == "vllm" else _add_plain_servers
        for model in plan.models:
            add_pool(rng, model)
    rng = Random(f"samples {seed}")
    if rng.random() < 0.25:
        _add_samples(rng, busy)
    return plan


def _pool_pods(rng, model):
    """Give both roles to all pods of a model, or to all but the first."""
    num_fixed = rng.choice((0, 0, 0, 1))
    model.pods[num_fixed:] = [replace(each, role="both") for each in model.pods[num_fixed:]]


def _add_plain_servers(rng, model):
    """Replace a model's pods by SGLang servers of role both, or add such a server beside each decode instance."""
    if rng.random() < 0.7:
        model.pods = [replace(each, role="both") for each in model.pods]
    else:
        model.pods += [replace(each, role="both") for each in model.pods if each.role == "decode"]


def _add_samples(rng, model):
    """Let some of the main clients request several samples. These start together, so they must fit into a batch."""
    num_samples = min(rng.choice((2, 4, 16)), max(1, model.max_batch // 2))
    indices = [index for index, each in enumerate(model.clients) if each.tenant != LIGHT_TENANT and not each.is_urgent]
    num_clients = min(len(indices), rng.choice((2, 6, 16)))
    for index in rng.sample(indices, num_clients):
        model.clients[index] = replace(model.clients[index], num_samples=num_samples)


def _draw_model(rng, name, load):
    model = Model(
        name,
        load,
        prefill_rate=rng.choice((1000, 2000, 8000)),
        step_seconds=rng.choice((0.01, 0.03, 0.08)),
        max_batch=rng.choice((8, 32, 256, 1024)),
        has_priorities=rng.random() < 0.5,
    )
    for role in ("prefill", "decode"):
        model.pods += [Pod(role)] * rng.choice((1, 1, 1, 2))
    return model


def _draw_neighbour(rng, plan, name, start, seconds):
    """Return a model with little traffic of its own, which may lose all its pods."""
    model = _draw_model(rng, name, rng.choice(("quiet", "quiet", "quiet", "quiet", "burst")))
    if rng.random() < 0.7:
        model.pods = [Pod("prefill"), Pod("decode")]
    if model.load == "burst":
        _add_burst(rng, model, start + rng.uniform(0, seconds / 2))
    if rng.random() < 0.12:
        lost_at = round(start + rng.uniform(1, 5), 3)
        back_at = lost_at + rng.choice((8, 20, 20, 140))
        model.outage = lost_at, back_at
        model.pods = [replace(each, end=lost_at) for each in model.pods]
        model.pods += [Pod("prefill", back_at), Pod("decode", back_at)]
        model.clients += [model.size_client(at, 0.1, 0.5) for at in (lost_at + 1, back_at - 5, back_at - 1, back_at + 6)]
        if len(plan.router_starts) < 3 and rng.random() < 0.5:
            plan.router_starts.append(lost_at + 4)
    tenant = rng.choice((HEAVY_TENANT, LIGHT_TENANT, ""))
    model.clients.append(model.size_client(start + 0.6, 0.1, 0.5, num_requests=4, think_seconds=seconds / 6, tenant=tenant))
    return model


def _add_bystanders(rng, model, start, seconds):
    """Make some clients leave, and add an urgent request and a tenant that has one request at a time."""
    if rng.random() < 0.3:
        min_patience = 4.0 if model.load == "flood" else 0.0  # The first bystanders meet a flood at its peak.
        for index in rng.sample(range(len(model.clients)), len(model.clients) // 4):
            model.clients[index] = replace(model.clients[index], patience_seconds=rng.uniform(min_patience, seconds / 2))
    if model.has_priorities:
        background, urgent = rng.choice(((None, 5), (-10, 0), (0, 1)))
        model.clients = [replace(each, urgency=background) for each in model.clients]
        at = start + rng.uniform(0.05, 0.3) * seconds
        model.clients.append(model.size_client(at, 0.1, 0.3, urgency=urgent, is_urgent=True))
    if rng.random() < 0.6 or model.load == "flood":
        chat = model.size_client(start + rng.choice((0.6, 0.9, 3)), 0.05, 0.3, num_requests=4, think_seconds=seconds / 10)
        model.clients.append(replace(chat, tenant=LIGHT_TENANT, urgency=model.clients[0].urgency))


# Each of these adds a model's main traffic, and returns roughly how long that lasts.


def _add_burst(rng, model, start):
    model.max_batch = rng.choice((4, model.max_batch))
    for _ in range(rng.randint(3, 16)):
        at = start + rng.uniform(0, 1)
        model.clients.append(model.size_client(at, rng.uniform(0.01, 0.6), rng.uniform(0.1, 3), streams=rng.random() < 0.8))
    return 6.0


def _add_flood(rng, model, start):
    """Add hundreds of short requests at once, or as many batch workers."""
    model.max_batch = rng.choice((32, 64, 256, 1024))
    if rng.random() < 0.7:
        model.pods = [Pod("prefill"), Pod("decode")]
    num_clients, num_requests = rng.choices(((600, 1), (400, 1), (300, 2)), (4, 1, 1))[0]
    spread_seconds = rng.choice((0.0, 0.5))
    model.prefill_rate = 8000
    prefill_seconds, decode_seconds = rng.choices(((0.002, 5), (0.03, 1)), (2, 1))[0]
    streams = rng.random() < 0.8
    for _ in range(num_clients):
        at = start + rng.uniform(0, spread_seconds)
        seconds = decode_seconds * rng.uniform(1, 1.8)
        model.clients.append(model.size_client(at, prefill_seconds, seconds, num_requests=num_requests, streams=streams))
    return 10.0 * num_requests


def _add_backlog(rng, model, start):
    """Add long prompts faster than they can be computed. A few backlogs outlast the router's idle timeout."""
    prefill_seconds = rng.choice((1.0, 1.0, 1.0, 1.0, 1.0, 6.0))
    interval = rng.choice((0.0, 0.1, 0.3))
    num_clients = rng.randint(25, 35)
    for number in range(num_clients):
        model.clients.append(model.size_client(start + number * interval, prefill_seconds * rng.uniform(0.7, 1.2), 0.5))
    return num_clients * prefill_seconds / model.count_pods("prefill")


def _add_long_streams(rng, model, start):
    """Add several times the streams that fit into a small decode batch."""
    model.max_batch = rng.choice((1, 2, 4))
    num_rounds, decode_seconds = rng.choices(((12, 3), (6, 30), (2, 140), (2, 340)), (8, 3, 3, 1))[0]
    interval = rng.choice((0.0, 0.3))
    streams = rng.random() < 0.8
    for number in range(num_rounds * model.max_batch * model.count_pods("decode")):
        at = start + number * interval
        model.clients.append(model.size_client(at, 0.05, decode_seconds * rng.uniform(0.9, 1.1), streams=streams))
    return num_rounds * decode_seconds


def _add_shared_prompt(rng, model, start):
    """Add clients that share a system prompt, and saturate one prefill instance with the rest of their prompts."""
    model.max_batch = max(32, model.max_batch)
    model.pods = [Pod("prefill"), Pod("decode")]
    num_shared = rng.choice((1, 2)) * model.prefill_rate
    prefill_seconds = rng.uniform(0.2, 0.4)
    num_clients = rng.randint(10, 14)
    for _ in range(num_clients):
        client = model.size_client(start + rng.random(), prefill_seconds, 0.1, num_requests=10, num_shared_tokens=num_shared)
        model.clients.append(replace(client, num_prompt_tokens=num_shared + client.num_prompt_tokens))
    return 10 * num_clients * prefill_seconds


def _add_rivals(rng, model, start):
    """Add two tenants that each send more than the prefill instances can take, with prompts of different sizes."""
    model.max_batch = max(32, model.max_batch)
    for tenant in (HEAVY_TENANT, RIVAL_TENANT):
        prefill_seconds = rng.choice((0.5, 1.0))
        at = start + rng.uniform(0, 2)
        model.clients += [model.size_client(at, prefill_seconds, 0.2, tenant=tenant)] * round(24 / prefill_seconds)
    return 48.0 / model.count_pods("prefill")


def _add_workers(rng, model, start):
    """Add a lasting overload of one role, by workers that send their next request at once."""
    model.max_batch = rng.choice((2, 4, 8))
    prefill_seconds, decode_seconds = rng.choice(((0.6, 0.3), (0.05, 0.6 * model.max_batch)))
    for _ in range(20):
        scale = rng.uniform(0.5, 1.5)
        model.clients.append(model.size_client(start, scale * prefill_seconds, scale * decode_seconds, num_requests=4))
    return 48.0


_LOADS = {
    "burst": _add_burst,
    "flood": _add_flood,
    "backlog": _add_backlog,
    "long_streams": _add_long_streams,
    "shared_prompt": _add_shared_prompt,
    "rivals": _add_rivals,
    "workers": _add_workers,
}
# Seeds take their loads in turn, so that any 25 in a row have each. The cheap loads are the most frequent.
_CYCLE = [*_LOADS] + 2 * ["backlog", "long_streams"] + 14 * ["burst"]
