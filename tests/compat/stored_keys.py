"""Derives the block keys of the client, of SGLang and of hybrid models, and other hashes that are stored or compared by peers.

It configures the placeholders for SGLang, so it runs in the probe's process.
"""

import importlib
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np

from kvferry.common.protocol.digest import Field, hash_values, with_field
from kvferry.keys import Fingerprint, block_keys, derive_namespace
from kvferry.layout import FUSED, DType, Layout
from kvferry.workers.client.manifest import Handle
from kvferry.workers.client.spec import KeySpace, KVSpec
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.store.chains import Chains
from tests.compat.snapshots import RELEASED

TOKENS = [7919 * index for index in range(33)]
CLIENT_CASES = {
    "plain": {},
    "second rank": {"tp_rank": 1, "tp_size": 2},
    "replicated heads": {"tp_rank": 3, "tp_size": 4},
    "latent": {"latent": True, "heads": 1},
    "second stage": {"first_layer": 2, "layers_after": 1},
    "fp8": {"dtype": "float8_e4m3fn"},
    "fp8 with a fingerprint": {"model": Fingerprint("Llama", "abc", "bfloat16"), "dtype": "float8_e5m2"},
}
SGLANG_DEFAULTS = {
    "model": {"model_path": str(RELEASED / "model"), "revision": None, "json_model_override_args": "{}", "load_format": "auto"}
    | {"quantization_param_path": None, "quantization": None, "kv_cache_dtype": "auto"},
    "rank": {"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1, "dcp_size": 1},
    "pool": {"layout": "layer_first", "dtype": "torch.bfloat16", "storage_format_tag": None, "start_layer": 0, "layer_num": 2},
}
SGLANG_CASES = {
    "plain": {},
    "overrides": {"model": {"json_model_override_args": '{"rope_theta": 5.0}'}},
    "dummy weights": {"model": {"load_format": "dummy"}},
    "quantized": {
        "model": {"quantization": "fp8", "kv_cache_dtype": "fp8_e4m3", "quantization_param_path": RELEASED / "model/config.json"}
    },
    "last rank": {"rank": {"tp_rank": 1, "tp_size": 2, "pp_rank": 1, "pp_size": 2}, "pool": {"start_layer": 2}},
    "page first": {"pool": {"layout": "page_first", "storage_format_tag": "packed"}},
}
# Up to release 0.8, a checkpoint's revision covered only samples of its weights. All else in the keys must stay as recorded.
SAMPLED_REVISIONS = {
    "6889fa0929cc2c62f3a6a7204b76a26e": "39060e4710a223727035778c3082c58f",
    "b92fc2876a4e0f89a412ec5c56d6a167": "e44d0ed48e36ca3a830f93d62e5a7478",
}
HYBRID_CASES = {
    "one group": [Group(4)],
    "window": [Group(4, window=6), Group(4)],
    "unequal blocks": [Group(4, window=6), Group(4), Group(8)],
    "chunks": [Group(4), Group(4, chunk=16)],
    "states": [Group(8, window=2, is_state=True), Group(8, window=2, is_state=True), Group(8)],
    "only states": [Group(8, window=2, is_state=True)],
    "only windows": [Group(4, window=6), Group(4, window=12)],
    "ring and uncached window": [Group(8), Group(2, is_ring=True), Group(4, window=6, is_cached=False)],
}
# The KV heads of the model, its tensor-parallel size, and the number of ranks that share a pool.
SHARED_CASES = {"gqa": (4, 2, 2), "replicated heads": (2, 4, 4), "one head": (1, 2, 2), "two hosts": (8, 4, 2)}


def describe_hybrid(members):
    """Return the key of each block of a prompt's chain and of its last tail, by group and position."""
    chains = Chains(Groups.of(members))
    units = block_keys("acme", Fingerprint("m", "r", "bfloat16"), chains.unit_tokens, TOKENS[:24])
    entries = chains.list_chain(0, len(units) * chains.blocks_per_unit) + chains.list_tail([len(units)])
    keys = chains.derive_keys(units, entries)
    anchor = chains.get_anchor(units, len(units))
    blocks = [f"{group} {position} {key.hex()}" for (group, position), key in zip(entries, keys, strict=True)]
    return {"blocks": blocks, "anchor": anchor and anchor.hex()}


def describe_shared_pool(num_heads, tp_size, num_ranks):
    """Return the layout of the last rank's pool in vLLM, and the range of that rank's bytes in each layer's second block."""
    heads = max(1, num_heads // tp_size)
    copies = max(1, tp_size // num_heads)
    layout = Layout(2, 2, heads, 4, DType.BFLOAT16, 4, 3, FUSED, tp_rank=tp_size - 1, tp_size=tp_size, head_copies=copies)
    share = Share.fit(layout, num_ranks)
    offsets = np.arange(share.pool_layout.pool_bytes, dtype="<u2")
    low, high = (share.view_pages(part.astype(np.uint8), share.pool_layout) for part in (offsets, offsets >> 8))
    ranges = [[int(a[1, at]) + 256 * int(b[1, at]) for at in (0, -1)] for a, b in zip(low, high, strict=True)]
    return {"layout": share.pool_layout.to_json(), "bytes": ranges}


def describe_spec(spec):
    spaces = [KeySpace(spec, "", ""), KeySpace(spec, "größe", "step-7")]
    return {
        "layout": spec.layout.to_json(),
        "fingerprint": spec.fingerprint.to_json(),
        "token keys": [space.hash_tokens(TOKENS)[-1].hex() for space in spaces],
        "named keys": [key.hex() for space in spaces for key in space.hash_names(["pagé", b"\xff"])],
    }


def build_sglang_spec(case):
    """Return the spec with which SGLang's HiCache backend creates its client."""
    model, rank, pool = (SimpleNamespace(**defaults | case.get(part, {})) for part, defaults in SGLANG_DEFAULTS.items())
    rank.extra_config = {"interface_v1": 1}
    rank.dp_rank = None
    pool.page_size = 4
    pool.clear = None
    rank.nnodes = 1
    context = importlib.import_module("sglang.srt.runtime_context")
    context.get_model.return_value = model
    context.get_parallel.return_value = rank
    hicache = importlib.import_module("kvferry.workers.sglang.hicache")
    importlib.import_module("kvferry.workers.sglang.identity.weights").get_identity.cache_clear()
    pages = [np.empty((2, 1, 64), np.uint8)] * 4
    with mock.patch.object(hicache, "view_host_pool", return_value=pages), mock.patch.object(hicache, "PartClient") as client:
        hicache.KvferryStorage(rank).register_mem_pool_host(pool)
    spec = client.call_args.args[0]
    revision = SAMPLED_REVISIONS.get(spec.model.revision, spec.model.revision)
    return replace(spec, model=replace(spec.model, revision=revision))


def fake_sglang():
    """Call this before importing kvferry's SGLang modules."""

    class HiCacheStorage:
        def register_mem_pool_host(self, mem_pool_host):
            self.mem_pool_host = mem_pool_host

    context = {name: mock.Mock() for name in ("get_exec", "get_model", "get_parallel", "get_server_args", "get_serving")}
    context["get_exec"].return_value.features.enable_return_routed_experts = False
    context["get_spec"] = lambda: SimpleNamespace(speculative_algorithm=None)
    model_config = mock.Mock(**{"from_server_args.return_value.dtype": "torch.bfloat16"})
    for module, names in {
        "runtime_context": context,
        "configs.model_config": {"ModelConfig": model_config},
        "managers.scheduler": {"Scheduler": mock.Mock()},
        "mem_cache.hicache_storage": {"HiCacheStorage": HiCacheStorage},
        "model_executor.model_runner_components.weight_updater": {"WeightUpdater": mock.Mock()},
    }.items():
        vars(importlib.import_module(f"sglang.srt.{module}")).update(names)


def describe():
    shape = {"model": "m", "layers": 2, "heads": 2, "head_dim": 4, "dtype": "bf16", "block_tokens": 4}
    handle = Handle("v1", "00ff", 1 << 20, (1 << 20) + 9, ("a:1",))
    return {
        **{f"client {name}": describe_spec(KVSpec(**shape | case)) for name, case in CLIENT_CASES.items()},
        **{f"sglang {name}": describe_spec(build_sglang_spec(case)) for name, case in SGLANG_CASES.items()},
        **{f"vllm groups: {name}": describe_hybrid(members) for name, members in HYBRID_CASES.items()},
        **{f"vllm shared pool: {name}": describe_shared_pool(*case) for name, case in SHARED_CASES.items()},
        "weights": {"handle": str(handle), "keys": [key.hex() for segment in handle.list_segments() for key in segment]},
        "tenant namespace": derive_namespace("a/b", "salt"),
        "vllm hash": hash_values("a", 1, ("b", None)),
        "vllm hand-off digest": {field.name: with_field(bytes(range(16)), field, "value").hex() for field in Field},
    }
