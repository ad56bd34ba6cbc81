"""The audit's real scheduler and rank for vLLM, with stand-ins for vLLM's configuration, requests and block pool."""

import json
import pickle
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

from kvferry.common.protocol.audits import PARAM, VERSION, Action, Order, join_replies
from kvferry.workers.audit.orders import read_key
from kvferry.workers.vllm.audit.rank import RankSketcher
from kvferry.workers.vllm.audit.scheduler import AuditScheduler
from kvferry.workers.vllm.cache.rank import read_groups
from kvferry.workers.vllm.topology import Topology


class FullAttentionSpec(SimpleNamespace):
    prefix_cacheable = dcp_sharded = True
    prefix_replay_tokens = page_size_bytes = 0
    state_content_bytes = num_head_slots = None
    max_tp_shards = 8
    kv_quant_mode = SimpleNamespace(name="NONE")


class MLAAttentionSpec(FullAttentionSpec):
    pass


class MambaSpec(FullAttentionSpec):
    tp_replicated = False
    mamba_type = SimpleNamespace(name="GDN_ATTN")


@dataclass(slots=True)
class _Block:
    ref_cnt: int = 0
    is_null: bool = False


class _Pool:
    """Does for each block what vLLM's pool does for one that its request still uses."""

    hash_block_size = 16

    def __init__(self, num_blocks):
        self.blocks = [_Block() for _ in range(num_blocks)]

    def touch(self, blocks, change=1):
        for block in blocks:
            if not block.is_null:
                block.ref_cnt += change

    def free_blocks(self, blocks):
        self.touch(blocks, -1)

    def reset_prefix_cache(self):
        return not any(block.ref_cnt for block in self.blocks)


def _build_engine_config(caches, tp_size, num_drafts):
    engine = mock.MagicMock()
    engine.speculative_config = SimpleNamespace(num_speculative_tokens=num_drafts) if num_drafts else None
    engine.cache_config = SimpleNamespace(cache_dtype="auto")
    engine.parallel_config = SimpleNamespace(tensor_parallel_size=tp_size)
    engine.scheduler_config = SimpleNamespace(max_num_batched_tokens=8192)
    engine.model_config = SimpleNamespace(max_model_len=1 << 20, get_vocab_size=lambda: 1 << 17, architectures=[])
    engine.model_config.hf_text_config = SimpleNamespace(to_dict=dict)
    module = SimpleNamespace(get_attn_backend=lambda: SimpleNamespace(get_name=lambda: "FLASH_ATTN"))
    engine.compilation_config.static_forward_context = dict.fromkeys(caches, module)
    return engine


class AuditedEngine:
    """Its first rank stands for all. ``groups`` has each group's spec and its layers' caches, and the environment has the key."""

    def __init__(self, groups, tp_size=1, num_drafts=0):
        caches = {}
        described = []
        for spec, tensors in groups:
            names = [f"layer {len(caches) + number}" for number in range(len(tensors))]
            caches.update(zip(names, tensors, strict=True))
            described.append(SimpleNamespace(kv_cache_spec=spec, layer_names=names, enable_kv_transfer=True, host_resident=False))
        owners = [SimpleNamespace(layers=list(caches))]
        config = SimpleNamespace(kv_cache_groups=described, kv_cache_tensors=owners, num_blocks=len(caches["layer 0"]))
        engine = _build_engine_config(caches, tp_size, num_drafts)
        weights = SimpleNamespace(identity=SimpleNamespace(salt=""))
        self.pool = _Pool(config.num_blocks)
        self.scheduler = AuditScheduler(engine, read_groups(config), self.pool, weights, tp_size)
        self.rank = RankSketcher(engine, config, caches, Topology(0, tp_size), SimpleNamespace(report=weights, adapters=None))
        self._tp_size = tp_size

    def add_request(self, tokens, action=Action.SKETCH, version=VERSION, num_loaded=0):
        params = {PARAM: Order(action, "id", version).encode(read_key()), "transfer_id": "transfer"}
        params["do_remote_prefill" if num_loaded else "do_remote_decode"] = True
        request = SimpleNamespace(
            request_id=action.value,
            kv_transfer_params=params,
            num_computed_tokens=num_loaded,
            **dict.fromkeys(("prompt_token_ids", "all_token_ids"), tokens),
            **dict.fromkeys(("num_prompt_tokens", "num_tokens"), len(tokens)),
            **dict.fromkeys(("num_output_tokens", "num_preemptions"), 0),
            **dict.fromkeys(("output_token_ids", "block_hashes", "mm_features"), ()),
            **dict.fromkeys(("sampling_params", "prompt_embeds", "lora_request")),
        )
        self.scheduler.add_request(request)
        self.scheduler.note_lookup(request, 0)
        if num_loaded:
            self.scheduler.note_load(request)
            self.step()
        return request

    def serve(self, tokens, tables, *, num_drafts=0, forward=None, **options):
        """Complete a prompt in one step, and end its request."""
        request = self.add_request(tokens, **options)
        self.step({request.request_id: len(tokens) - request.num_computed_tokens + num_drafts}, tables, forward)
        request.num_tokens += 1
        self.scheduler.finish_request(request, tables)

    def step(self, scheduled=(), tables=(), forward=None):
        """Messages are pickled, as between vLLM's processes."""
        blocks = SimpleNamespace(get_block_ids=lambda _: tables)
        tasks = pickle.dumps(
            self.scheduler.plan(SimpleNamespace(num_scheduled_tokens=scheduled, kv_connector_block_state=blocks))
        )
        self.rank.begin_step(pickle.loads(tasks), is_idle=not scheduled)  # noqa: S301
        if forward:
            forward()
        self.rank.sketch()
        report = pickle.dumps(self.rank.take_sketches())
        for _ in range(self._tp_size):
            self.scheduler.apply(pickle.loads(report))  # noqa: S301

    def reply(self, version=VERSION):
        return self.scheduler.finish_request(self.add_request([0], Action.COLLECT, version))[PARAM]

    def collect(self):
        replies = [self.reply()]
        while "has_more" in replies[-1]:
            self.step()
            replies.append(self.reply())
        return join_replies(json.loads(json.dumps(replies)))
