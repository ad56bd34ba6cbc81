"""One run's calls to the router: its prompts, its namespace, and the removal of its blocks."""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import time
from collections.abc import Sequence

from kvferry.cli.admin_client import AdminClient
from kvferry.cli.verify.jobs import Progress
from kvferry.cli.verify.results import Endpoint
from kvferry.cli.verify.router_calls import RouterCalls
from kvferry.errors import ConfigError, KvferryError, NotFoundError
from kvferry.proto import admin_pb2 as pb

MAX_LOOKAHEAD_TOKENS = 8
"""With EAGLE or MTP, a block's key also depends on a few of the tokens that follow it."""

_WAIT_SECONDS = 15.0
_POLL_SECONDS = 0.1


class Session:
    """Every call may raise KvferryError.

    Attributes:
        instances: All that the router lists, by name.
        engines: Those of them that can be audited.
        is_interrupted: If set, no more prompts are sent.
    """

    def __init__(self, client: AdminClient) -> None:
        self.instances: dict[str, pb.Instance] = {}
        self.engines: dict[str, pb.EngineDescription] = {}
        self.tenant = f"kvferry-verify-{secrets.token_hex(6)}"
        self.random = random.Random()
        self.is_interrupted = False
        self.num_answered = 0
        self.progress = Progress()
        self.calls = RouterCalls(client)
        self._client = client
        self._unresponsive: dict[str, str] = {}  # the reasons, by instance
        self._clean_up_error: ConfigError | None = None
        self._sent: dict[tuple[str, tuple[int, ...]], None] = {}

    async def list_instances(self) -> None:
        listing = await self._client.list_all(pb.ListInstancesRequest(), pb.ListInstancesResponse)
        self.instances = {each.name: each for each in listing.instances if each.state not in ("gone", "draining")}

    async def describe(self, name: str) -> str:
        """Add an instance to :attr:`engines`, or return why it cannot be audited."""
        answer = await self.calls.audit(pb.AuditPromptRequest(instances=[pb.AuditedInstance(name=name)]))
        if answer.HasField("engine"):
            self.engines[name] = answer.engine
            self._add_features(name, answer.engine.features_off)
        return answer.reason

    async def refresh_features(self) -> None:
        """Add the features that are off by now. A router learns of them only after their instance has become ready."""
        with contextlib.suppress(KvferryError):
            listing = await self._client.list_all(pb.ListInstancesRequest(), pb.ListInstancesResponse)
            for each in listing.instances:
                if each.name in self.instances:
                    self._add_features(each.name, each.features_off)

    async def list_suspended_pairs(self) -> list[str]:
        """Return the pairs that clients' requests avoid because of an audit's finding, or none if the router does not respond."""
        with contextlib.suppress(KvferryError):
            cluster = await self._client.call(pb.GetClusterRequest(), pb.GetClusterResponse)
            return [f"{each.prefill} → {each.decode}" for each in cluster.links if "an audit found wrong KV" in each.cause]
        return []

    def _add_features(self, name: str, features: Sequence[pb.FeatureOff]) -> None:
        known = self.instances[name].features_off
        known.extend([each for each in features if each not in known])

    def is_reference(self, name: str) -> bool:
        """Return whether an instance runs the reference engine, on which only the outputs after hand-offs are compared."""
        return self.instances[name].engine == "reference"

    def serves_alone(self, name: str) -> bool:
        """Return whether an instance is a plain SGLang server, which hands nothing off."""
        instance = self.instances[name]
        return instance.engine == "sglang" and instance.role == "both"

    def list_tiers(self, name: str) -> set[str]:
        return {each.tier for each in self.instances[name].tiers}

    def draw_tokens(self, name: str, count: int) -> list[int]:
        """Return random tokens. Special ones are usually at either end of a vocabulary."""
        size = self.engines[name].vocab_size
        return [self.random.randrange(size // 8, size // 2) for _ in range(count)]

    async def audit(
        self,
        model: str,
        route: Sequence[Endpoint],
        tokens: Sequence[int],
        *,
        skips_cache: bool = False,
        abort_after: float = 0,
        keeps_sketch: bool = False,
        writer: pb.KeptSketch | None = None,
        max_output_tokens: int = 0,
        next_turn: Sequence[int] = (),
        interruption: tuple[str, Endpoint] | None = None,
    ) -> pb.AuditPromptResponse:
        """Serve a prompt on ``route``, or wherever the router places it if that is empty. AuditPromptRequest has the options."""
        reasons = [self._unresponsive[each.name] for each in route if each.name in self._unresponsive]
        if self.is_interrupted or reasons:
            return pb.AuditPromptResponse(outcome="untested", reason=reasons[0] if reasons else "the run was interrupted")
        self._sent[model, tuple(tokens)] = None
        request = pb.AuditPromptRequest(
            instances=map(_encode_endpoint, route),
            token_ids=tokens,
            model=model,
            tenant=self.tenant,
            skip_engine_cache=skips_cache,
            abort_after_seconds=abort_after,
            keep_sketch=keeps_sketch,
            writer=writer,
            max_output_tokens=max_output_tokens,
            next_turn_token_ids=next_turn,
        )
        if interruption:
            request.interruption, destination = interruption
            request.destination.CopyFrom(_encode_endpoint(destination))
        answer = await self.calls.audit(request)
        if answer.output_token_ids:
            self._sent[model, (*tokens, *answer.output_token_ids, *next_turn)] = None
        self.num_answered += 1
        self.progress.count_prompt()
        if answer.outcome == "untested" and not (abort_after or answer.HasField("kept") or self.is_interrupted):
            await asyncio.gather(*(self._check_responsive(each.name) for each in route))
        return answer

    async def _check_responsive(self, name: str) -> None:
        """Send an instance no more prompts if it has stalled, because each would take minutes to time out."""
        if name not in self._unresponsive and (why := await self.describe(name)):
            self._unresponsive[name] = f"{name} has stopped responding: {why}"

    async def wait_for_tier(self, name: str, tokens: Sequence[int], tier: str) -> bool:
        """Return True once a tier of an instance has the prompt and has stopped growing, or False if it never does."""
        instance = self.instances[name]
        # SGLang writes a prompt in batches, between which the tier does not grow.
        is_batched = instance.engine == "sglang" and tier != "object"
        deadline = time.monotonic() + _WAIT_SECONDS
        previous = 0
        while time.monotonic() < deadline:
            matches = await self._locate(instance.model, tokens, name)
            count = _count_in_tier(matches, tier)
            if count == previous > 0 and not (is_batched and count < matches[0].num_blocks):
                return True
            previous = count
            await asyncio.sleep(_POLL_SECONDS)
        return is_batched and previous > 0  # A hybrid model's last pages are not stored without a state.

    async def has_other_keys(self, name: str, peer: str, tokens: Sequence[int]) -> bool:
        """Return whether an instance that has just computed a prompt stores it under other keys than ``peer`` has done."""
        await self.wait_for_tier(name, tokens, "host")
        block = max(self.engines[each].block_tokens for each in (name, peer))
        keys: set[str] = set()
        for each in (name, peer):
            matches = await self._locate(self.instances[each].model, tokens[: block + MAX_LOOKAHEAD_TOKENS], each)
            keys.update(match.key for match in matches if match.key)
        return len(keys) > 1

    async def evict_whole(self, name: str, tokens: Sequence[int], tier: str) -> None:
        """Evict a prompt from an instance. With SGLang, each eviction removes only its last batch."""
        instance = self.instances[name]
        if instance.engine != "sglang":
            await self.evict(instance.model, tokens, tier, name)
            return
        while tokens and (matches := await self._locate(instance.model, tokens, name)):
            num_blocks = _count_in_tier(matches, tier) if tier else matches[0].num_cached_blocks
            tokens = _cut_to_blocks(tokens, matches[0], num_blocks)
            if tokens:
                await self.evict(instance.model, tokens, tier, name)
            tokens = tokens[:-1]

    async def evict(self, model: str, tokens: Sequence[int], tier: str = "", name: str = "") -> None:
        """Evict a prompt if it is stored, waiting for requests and writes that still use it."""
        request = pb.EvictPrefixRequest(prefix=self._query(model, tokens), instance=name, tier=tier)
        deadline = time.monotonic() + (0 if self._clean_up_error else _WAIT_SECONDS)
        while True:
            try:
                if not (why := (await self.calls.call(request, pb.EvictPrefixResponse)).operation.error):
                    return
            except NotFoundError:
                return
            except ConfigError as error:
                why = error.why
            if time.monotonic() >= deadline:
                raise ConfigError("a prompt could not be evicted", why=why)
            await asyncio.sleep(_POLL_SECONDS)

    async def evict_objects(self, model: str, tokens: Sequence[int], name: str) -> None:
        """Delete a prompt's objects if it has any. The router would log an eviction that finds nothing as failed."""
        if await self._count_blocks(model, tokens, "object", name):
            await self.evict(model, tokens, "object", name)

    async def clean_up(self) -> str:
        """Remove the run's blocks from all stores. Return why some may be left, if so."""
        tiers = {tier for name in self.instances for tier in self.list_tiers(name)}
        try:
            if "host" in tiers:
                await self._evict_chained_prompts()
                await self._evict_sglang_prompts()
            for model, tokens in self._sent if "object" in tiers else ():
                # The router logs an eviction that finds nothing as failed, but it cannot count SGLang's windows and other state.
                if model in self._list_sglang_models() or await self._count_blocks(model, tokens, "object"):
                    await self._remove(model, tokens, "object")
        except KvferryError as error:
            return f"{error.what}: {error.why}".removesuffix(": ")
        return self._clean_up_error.why if self._clean_up_error else ""

    async def _remove(self, model: str, tokens: Sequence[int], tier: str = "") -> None:
        """Evict a prompt during the clean-up. If one store fails, the others still lose the remaining prompts, without waits."""
        try:
            await self.evict(model, tokens, tier)
        except ConfigError as error:
            self._clean_up_error = error

    async def _evict_chained_prompts(self) -> None:
        """A store may have only the start of a prompt. Evicting a first block also evicts all that extend it."""
        lengths = set()
        for name, engine in self.engines.items():
            if self.instances[name].engine in ("vllm", "reference"):
                lookahead = MAX_LOOKAHEAD_TOKENS if "num_speculative_tokens" in engine.details else 0
                lengths.add((self.instances[name].model, engine.block_tokens + min(lookahead, engine.block_tokens - 1)))
        for model, length in lengths:
            for start in {tokens[:length] for name, tokens in self._sent if name == model}:
                await self._remove(model, start)

    async def _evict_sglang_prompts(self) -> None:
        """SGLang stores a prompt in batches that do not refer to each other, so they are evicted from the last one on."""

        async def keep_stored(model: str, tokens: Sequence[int]) -> Sequence[int]:
            matches = await self._locate(model, tokens) if tokens else ()
            return max((_cut_to_blocks(tokens, each, _find_stored_end(each)) for each in matches), key=len, default=())

        models = self._list_sglang_models()
        # All ends are found first, because evicting a common prefix leaves gaps, which take more calls.
        for model, stored in [(model, await keep_stored(model, tokens)) for model, tokens in self._sent if model in models]:
            left = stored
            while left:
                await self._remove(model, left)
                left = await keep_stored(model, left[:-1])

    def _list_sglang_models(self) -> set[str]:
        return {each.model for each in self.instances.values() if each.engine == "sglang"}

    async def _count_blocks(self, model: str, tokens: Sequence[int], tier: str, name: str = "") -> int:
        return _count_in_tier(await self._locate(model, tokens, name), tier)

    async def _locate(self, model: str, tokens: Sequence[int], name: str = "") -> Sequence[pb.PrefixMatch]:
        request = pb.LocatePrefixRequest(prefix=self._query(model, tokens), instance=name)
        return (await self.calls.call(request, pb.LocatePrefixResponse)).matches

    def _query(self, model: str, tokens: Sequence[int]) -> pb.PrefixQuery:
        return pb.PrefixQuery(token_ids=tokens, model=model, tenant=self.tenant)


def _encode_endpoint(endpoint: Endpoint) -> pb.AuditedInstance:
    return pb.AuditedInstance(name=endpoint.name, dp_rank=endpoint.dp_rank)


def _count_in_tier(matches: Sequence[pb.PrefixMatch], tier: str) -> int:
    return sum(each.num_blocks for match in matches for each in match.tiers if each.tier == tier)


def _cut_to_blocks(tokens: Sequence[int], match: pb.PrefixMatch, num_blocks: int) -> Sequence[int]:
    """Return the tokens that name the first blocks of their ``match``. With EAGLE, that takes the next one too."""
    has_next = len(tokens) > match.num_blocks * match.block_tokens
    return tokens[: num_blocks * match.block_tokens + has_next] if num_blocks else ()


def _find_stored_end(match: pb.PrefixMatch) -> int:
    """Return a number of blocks after which a store has none of the prompt."""
    has_gap = any(each.num_blocks > match.num_cached_blocks for each in match.tiers if each.tier in ("host", "disk"))
    return match.num_blocks if has_gap else match.num_cached_blocks
