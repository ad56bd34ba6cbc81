"""Draws a fleet, its requests and what happens to them from a seed. Each seed has a random subset of the features."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

FIRST_REQUEST_AT = 1.5
# The values that an instance's setting can have besides the fleet's. A context of 24 tokens is too short for some prompts.
_HARMFUL = {
    "weights": ("B",),
    "adapter": ("y", ""),
    "context": (24, 55, 55, 70),
    "template": (0, 3),
    "has_parser": (False, False, True),
    "temperature": (0.6,),
    "max_new_tokens": (25, 70),
}
_HARMLESS = {"context": (8192,), "num_servers": (1, 2, 3), "num_ranks": (1, 2)}
_LEGACY = {"release": ("0.4", "0.4", "0.3"), "drops_headers": (True,)}
_FAULTS = ("kill", "hang", "freeze", "hang_and_die")
_UPDATES = ("load_checkpoint", "stream_named_weights", "stream_unknown_weights", "replace_adapter", "unload_adapter")


@dataclass(frozen=True)
class Settings:
    """What can differ between instances.

    Attributes:
        adapter: The content of the adapter called ``lora``, or nothing if it is not loaded.
        template: The number of tokens that the chat template adds.
        release: That of kvferry. Release 0.4 records trails without computations, and release 0.3 has no trails.
        drops_headers: A proxy in front of the instance drops kvferry's headers.
        capacity: The tokens that fit into the KV cache of each rank.
    """

    weights: str = "A"
    adapter: str = "x"
    context: int = 4096
    template: int = 1
    has_parser: bool = True
    temperature: float = 1.0
    max_new_tokens: int = 50
    block_size: int = 16
    num_servers: int = 1
    num_ranks: int = 1
    release: str = "current"
    drops_headers: bool = False
    capacity: int = 65536

    def __repr__(self):
        return repr({name: value for name, value in vars(self).items() if value != getattr(Settings, name)})


class Fatal(NamedTuple):
    """How a request ends an engine.

    Attributes:
        trigger: Computing its "prompt", its "step" with this ``number`` on that engine, or its output "token" with it.
        spares_server: Only the engine's process crashes, and its API server exits afterwards.
        hang_seconds: How long the engine stands still before it dies.
    """

    trigger: str
    number: int = 1
    spares_server: bool = False
    restart_seconds: float = 30.0
    hang_seconds: float = 0.0


@dataclass(frozen=True)
class Request:
    """A chat. The other APIs differ only in the engines' parsers, which the tests on real engines cover.

    Attributes:
        cuts: Where the connection of each successive attempt breaks: after so many events, after the "finish" of a sample,
            or not at all (None).
        pause_seconds: How long the client stops reading after its first event.
        retry_of: It is sent only if the request with this name fails, and ``at`` counts from then.
    """

    name: str
    at: float
    text: str
    max_tokens: int | None
    temperature: float | None
    streams: bool
    num_samples: int
    uses_adapter: bool
    includes_reasoning: bool
    image: str | None
    cuts: tuple[int | str | None, ...]
    pause_seconds: float
    fatal: Fatal | None = None
    retry_of: str = ""
    tenant: str = ""

    @property
    def origin(self):
        """The name of its client's first try."""
        return self.name.partition(".")[0]


@dataclass(frozen=True)
class Event:
    """A call of the method ``action`` of ``Operators``.

    Attributes:
        subject: A slot of the fleet, a request, a "busy" decode instance or "all" instances. In a recovery, it can also be
            that recovery's "source", "target" or "request". After a change of duty, "source" is the instance that had it,
            and after a call the one that got it.
        recovery: If set, ``at`` counts from the run's "attempt" to resume, its "query" to a source, its change of "duty",
            or its control "call" to an engine, with this number.
        seconds: How long the action's effect lasts.
        successor: The settings of the instance that replaces one which exits.
    """

    at: float
    action: str
    subject: str
    seconds: float
    successor: Settings
    recovery: tuple[str, int] | None = None


@dataclass(frozen=True)
class Plan:
    """One run.

    Attributes:
        routers: When each starts.
        slots: The start and the settings of each instance. Its name starts with its role: "p", "d", or "b" for both.
        is_discovered: Sidecars announce the instances. Otherwise the routers have only their URLs.
        keeps_urls: A replacement has the URL of its predecessor, as in a StatefulSet.
        has_states: The model has recurrent states, so that SGLang suspends a request while it offers its KV.
        router_stops: When a router is replaced, and whether it is killed.
        directory_losses: For each restart of the directory, the time since the previous one and the time that it is down.
        favors_handoffs: The routers overrate stalls, so that a pool divides its work under a load that is cheap to simulate.
        stalled_link: Two slots between which no KV crosses, and from when until when.
        spares_bystanders: Only a fatal request may fail.
        training: What its trainer does, if it has one.
    """

    seed: int
    engine: str
    routers: tuple[float, ...]
    slots: dict[str, tuple[float, Settings]]
    is_discovered: bool
    keeps_urls: bool
    has_states: bool
    step_seconds: float
    requests: tuple[Request, ...]
    events: tuple[Event, ...]
    router_stops: tuple[tuple[float, bool], ...] = ()
    directory_losses: tuple[tuple[float, float], ...] = ()
    favors_handoffs: bool = False
    stalled_link: tuple[str, str, float, float] | None = None
    spares_bystanders: bool = False
    training: Any = None

    @property
    def has_pool(self):
        return any(slot.startswith("b") for slot in self.slots)


def draw_plan(seed):
    plan = _Drawing(seed).draw()
    rng = Random(f"routers {seed}")
    added = [0.0] * rng.choice((0, 0, 1))
    stops = [(rng.uniform(1, 8), rng.random() < 0.4) for _ in range(rng.choice((0, 0, 0, 1, 2)))]
    losses = [(rng.uniform(1, 7), rng.choice((0, 0, 1, 6))) for _ in range(rng.choice((0, 0, 0, 1, 2)) * plan.is_discovered)]
    plan = replace(plan, routers=(*plan.routers, *added), router_stops=tuple(stops), directory_losses=tuple(losses))
    rng = Random(f"crowd {seed}")
    if rng.random() < 0.06:
        return _crowd(plan, rng)
    rng = Random(f"pool {seed}")
    return _add_pool(plan, rng) if plan.engine == "vllm" and rng.random() < 0.25 else plan


def _add_pool(plan, rng):
    """Give most instances both roles, add traffic whose mix shifts, slow an instance, and disturb the moves that follow."""
    keeps_roles = rng.random() < 0.3
    slots = {}
    renamed = {}
    for name, slot in plan.slots.items():
        renamed[name] = name if keeps_roles and name in ("p0", "d1") else f"b{len(slots)}"
        slots[renamed[name]] = slot
    for number in range(len(slots), rng.choice((4, 4, 5)) + keeps_roles):
        slots[f"b{number}"] = 0.0, rng.choice([*slots.values()])[1]
    # Streams outgrow one small KV cache. If all are small, the streams need more instances.
    small, capacity = rng.choices((([], 0), (rng.sample([*slots][:3], 1), 64), ([*slots], 2048)), (5, 3, 2))[0]
    for name in small:
        at, settings = slots[name]
        slots[name] = at, replace(settings, capacity=capacity)
    delay = rng.uniform(0, 10)
    events = [replace(each, at=each.at + delay * (not each.recovery)) for each in plan.events]
    events = [replace(each, subject=renamed.get(each.subject, each.subject)) for each in events]
    actions = (*_FAULTS, "terminate", "drain" if plan.is_discovered else "terminate", *["lose_sidecar"] * 4)
    for action in rng.choices(actions, k=rng.choice((0, 0, 1, 1, 2))):
        trigger = rng.choice(("duty", "duty", "attempt", "query"))
        subject = rng.choice(("source", "source", "busy"))
        at = rng.uniform(0, 5) if trigger == "duty" else 0.0
        successor = rng.choice([*slots.values()])[1]
        events.append(Event(at, action, subject, rng.choice((3, 8, 30)), successor, (trigger, rng.choice((0, 0, 1)))))
    requests = (*plan.requests, *draw_shifting_mix(plan.requests, rng))
    if rng.random() < 0.4:  # The source of a move turns out to have no KV to hand off.
        events.append(Event(0.0, "lose_sidecar", "source", 0.5, Settings(), ("query", rng.choice((0, 1)))))
    if rng.random() < 0.7:
        events.append(Event(FIRST_REQUEST_AT + rng.uniform(2, 7), "slow_down", "busy", 8, Settings()))
    favors_handoffs = rng.random() < 0.7
    # Instances without proofs would accept other defaults, as ``_add_legacy`` explains.
    all_settings = [settings for _, settings in slots.values()] + [each.successor for each in events]
    has_proofs = all(each.release == "current" and not each.drops_headers for each in all_settings)
    if rng.random() < 0.25 and has_proofs:  # Every target refuses a move, for a reason that routers cannot foresee.
        for number, (name, (at, settings)) in enumerate(slots.items()):
            slots[name] = at, replace(settings, temperature=1 - number / 16)
        requests = tuple(replace(each, temperature=None) for each in requests)
    return replace(plan, slots=slots, requests=requests, events=tuple(events), step_seconds=0.15, favors_handoffs=favors_handoffs)


def draw_shifting_mix(models, rng):
    """Return long outputs, then many long prompts with short ones, and maybe long ones again."""

    def copy(name, at, **changes):
        model = rng.choice(models)
        return replace(model, name=name, at=FIRST_REQUEST_AT + at, cuts=(), pause_seconds=0.0, **changes)

    requests = [copy(f"l{number}", rng.uniform(0, 1), max_tokens=rng.randint(105, 125)) for number in range(rng.randint(3, 4))]
    for number in range(24):
        text = " ".join(["0", "0", *[str(100 + number)] * 45])
        requests.append(copy(f"s{number}", rng.uniform(1, 4.5), max_tokens=rng.randint(1, 6), text=text, num_samples=1))
    for number in range(rng.choice((0, 0, 0, 3))):
        text = " ".join(["0", "0", *[str(200 + number)] * rng.randint(250, 450)])
        requests.append(copy(f"k{number}", rng.uniform(9, 11), max_tokens=rng.randint(40, 60), text=text, num_samples=1))
    return requests


def _crowd(plan, rng):
    """Fill one decode instance through three routers, and stop it once others have started that have room for only a few."""
    copies = [replace(rng.choice(plan.requests), name=f"c{number}", at=FIRST_REQUEST_AT) for number in range(6)]
    slots = dict(plan.slots)
    for name, (_, settings) in plan.slots.items():
        if name.startswith("d") and name != "d0":
            slots[name] = 2.0, replace(settings, capacity=32 * rng.randint(2, 4))
    departure = Event(rng.uniform(3.5, 5), "drain" if plan.is_discovered else "terminate", "d0", 8, slots["d0"][1])
    return replace(plan, routers=(0.0,) * 3, slots=slots, requests=(*plan.requests, *copies), events=(*plan.events, departure))


class _Drawing:
    def __init__(self, seed):
        self._seed = seed
        rng = self._rng = Random(seed)
        self._engine = rng.choice(("vllm", "sglang"))
        self._is_discovered = rng.random() < 0.8
        self._is_legacy = False
        self._base = Settings(has_parser=rng.random() < 0.8, num_servers=rng.choice((1, 2)), num_ranks=rng.choice((1, 1, 2)))
        self._traits = self._pick(("adapter", "defaults", "samples", "hidden", "image", "slow", "unstreamed"), 0.35)
        self._differences = self._pick(_HARMLESS.items(), 0.3)
        # SGLang hands off only between equal page sizes, so most such fleets would serve little.
        self._differences += self._pick([("block_size", (32,))], 0.3 if self._engine == "vllm" else 0.1)
        self._departures = ("drain", "terminate") if self._is_discovered else ("terminate",)  # A drain needs a sidecar.
        self._num_departures = 1
        self._actions = self._pick(("abort", "disconnect"), 0.25)
        self._training = None
        # Where everything goes wrong, little is promised. So some seeds have only one kind of trouble.
        themes = {self._add_everything: 9, self._add_legacy: 3, self._add_new_flag: 4, self._add_training: 3, self._add_cuts: 2}
        [add_theme] = rng.choices([*themes], [*themes.values()])
        add_theme()

    def draw(self):
        rng = self._rng
        names = [f"p{each}" for each in range(rng.choice((1, 1, 2)))]
        names += [f"d{each}" for each in range(rng.choice((1, 2, 2, 2, 2, 2, 3, 3, 3, 4)))]
        slots = {name: (self._draw_start(), self._draw_settings()) for name in names}
        for name in ("p0", "d0") if self._engine == "sglang" else ():  # SGLang serves nothing without one matching pair.
            slots[name] = 0.0, slots["d0"][1]
        requests = tuple(self._draw_request(number) for number in range(rng.randint(2, 5)))
        return Plan(
            seed=self._seed,
            engine=self._engine,
            routers=(0.0, *(self._draw_start() for _ in range(rng.choice((0, 0, 0, 1, 1, 2))))),
            slots=slots,
            is_discovered=self._is_discovered,
            keeps_urls=not self._is_discovered or (rng.random() < 0.5 and not self._is_legacy),
            has_states=rng.random() < 0.3,
            step_seconds=rng.choice((0.1, 0.2) if "slow" in self._traits else (0.2, 0.3)),
            requests=requests,
            events=self._draw_events(names, [each.name for each in requests]),
        )

    def _add_everything(self):
        rng = self._rng
        self._add_faults()
        names = rng.sample(sorted(_HARMFUL), rng.choice((0, 0, 1, 1, 2, 4)))
        self._add_harmful(names, rng.sample(_UPDATES, rng.choice((0, 0, 1, 1, 3))))

    def _add_new_flag(self):
        """Let the instances differ in at most one harmful setting, which then cannot hide behind another."""
        names = self._rng.sample([*_HARMFUL, "context", "context"], self._rng.choice((0, 1, 1, 1)))
        self._add_harmful(names, [])

    def _add_training(self):
        """Update the instances while requests run, and take one of them away afterwards."""
        self._training = self._rng.choice((*_UPDATES, "load_checkpoint", "load_checkpoint", "stream_named_weights"))
        self._num_departures = 0
        self._traits.append("adapter")

    def _add_cuts(self):
        """Break connections in a fleet that does not change. It may be behind a proxy."""
        self._num_departures = 0
        has_proxy = self._rng.random() < 0.4
        self._base = replace(self._base, drops_headers=has_proxy)
        self._traits = ["cuts"] if has_proxy else ["cuts", "turns", "image", *self._pick(["samples"], 0.5)]

    def _add_faults(self):
        self._num_departures = self._rng.choice((0, 1, 1, 1, 1, 2, 3))
        self._actions += self._pick(_FAULTS, self._rng.choice((0, 0.5, 0.5)))
        self._actions += self._pick(self._departures, 0.15)
        self._traits += self._pick(["cuts"], 0.35)

    def _add_harmful(self, names, updates):
        """Add differences that would change an answer, and requests that they affect."""
        self._differences += [(name, _HARMFUL[name]) for name in names]
        self._actions += updates
        if any(each.endswith("adapter") for each in names + updates):
            self._traits.append("adapter")
        if "temperature" in names or "max_new_tokens" in names:
            self._traits.append("defaults")

    def _add_legacy(self):
        """Mix in instances that prove nothing, because of their release or a proxy.

        Only announcements protect their requests, as the manual says. So the one harmful difference is a checkpoint that an
        instance announces from its start, under a URL of its own. Images are left out because of a fault in 0.4's plug-in,
        and server defaults because a router cannot see those of an engine without trails.
        """
        self._is_legacy = True
        self._add_faults()
        self._differences += self._rng.sample(sorted(_LEGACY.items()), self._rng.choice((1, 1, 2)))
        if self._is_discovered:
            self._differences += self._pick([("weights", _HARMFUL["weights"])], 0.2)
        self._actions += self._pick(["toggle_proxy"], 0.3)
        self._traits = [each for each in self._traits if each not in ("image", "defaults")]

    def _pick(self, options, probability):
        return [each for each in options if self._rng.random() < probability]

    def _has(self, trait):
        return trait in self._traits and self._rng.random() < 0.6

    def _draw_start(self):
        return self._rng.uniform(0, 8) if self._rng.random() < 0.08 else 0.0

    def _draw_settings(self):
        return replace(self._base, **{name: self._rng.choice(values) for name, values in self._pick(self._differences, 0.5)})

    def _draw_request(self, number):
        rng = self._rng
        reasons_from = rng.choice((0, 0, 25))
        words = [reasons_from, reasons_from + rng.choice((0, 6, 36)), *[number] * rng.randint(5, 30)]
        is_slow = self._has("slow") and rng.random() < 0.4
        max_tokens = rng.randint(70, 110) if is_slow else rng.choice((rng.randint(1, 20), *[rng.randint(30, 64)] * 3))
        places = None, 0, 1, 2, "finish", rng.randint(3, 40)
        delay = rng.uniform(0, rng.choice((1, 2, 2, 10)))
        if "turns" in self._traits:  # Each request meets what the previous one has left behind.
            max_tokens = rng.randint(1, 6)
            places += ("finish",) * 4
            delay = 3.0 * number
        return Request(
            name=f"r{number}",
            at=FIRST_REQUEST_AT + delay,
            text=" ".join(map(str, words)),
            max_tokens=None if self._has("defaults") else max_tokens,
            temperature=None if self._has("defaults") else 0.8,
            streams=not self._has("unstreamed"),
            # For SGLang, the router turns each sample into a request of its own.
            num_samples=rng.choice((2, 2, 3)) if self._has("samples") and self._engine == "vllm" else 1,
            uses_adapter=self._has("adapter"),
            includes_reasoning=not self._has("hidden"),
            image="data:image/png;base64,AAAA" if self._has("image") else None,  # Requests with other URLs never move.
            cuts=tuple(rng.choices(places, k=rng.choice((1, 1, 2)))) if self._has("cuts") else (),
            pause_seconds=rng.uniform(5, 15) if is_slow else 0.0,
        )

    def _draw_events(self, slots, requests):
        rng = self._rng
        busy = ["busy"] * len(slots)
        actions = rng.choices(self._departures, k=self._num_departures)
        events = [self._draw_event(each, rng.uniform(3, 7), busy * 4 + slots, requests) for each in actions]
        actions = rng.choices(self._actions, k=rng.choice((0, 1, 1, 2, 3))) if self._actions else ()
        events += [self._draw_event(each, rng.uniform(2, 9), busy + slots, requests) for each in actions]
        if self._training:
            update = self._draw_event(self._training, rng.uniform(3.5, 5), ("all", rng.choice(slots)), requests)
            ending = rng.choice(("kill", rng.choice(self._departures)))
            events += [update, self._draw_event(ending, update.at + rng.uniform(0, 6), busy, requests)]
        for action in rng.choices(self._actions, k=rng.randint(0, 3)) if self._actions else ():
            trigger = rng.choice(("attempt", "attempt", "query"))
            subjects = ("target", "target", "source", "p0") if trigger == "attempt" else ("source", rng.choice(slots))
            event = self._draw_event(action, rng.choice((0, 0.05, rng.uniform(0, 0.6), 1.5)), subjects, ["request"])
            events.append(replace(event, recovery=(trigger, rng.choice((0, 0, 1, 2)))))
        return tuple(events)

    def _draw_event(self, action, at, slots, requests):
        rng = self._rng
        subject = rng.choice(requests if action in ("abort", "disconnect") else slots)
        if action in _UPDATES and rng.random() < 0.5:
            subject = "all"
        return Event(at, action, subject, rng.choice((0.5, 3, 8, 8, 30)), self._draw_settings())
