"""Reads recipes.csv: published prefill/decode deployments, reduced to the settings that matter for a hand-off.

The facts come from these projects:

- InferenceX: every vLLM and SGLang recipe in benchmarks/multi_node/srt-slurm-recipes of SemiAnalysisAI/InferenceX at 843c6254f.
  Each variant in a file counts as one recipe.
- vLLM: the models with their own ``pd_cluster`` settings in vllm-project/recipes at 8959cf6. Of those that use the
  default settings, one each with full attention, windows, MLA and an indexer.
- SGLang: the Mooncake, NIXL and staging examples of its guide to PD disaggregation.
- llm-d: the guide wide-ep-lws, and pd-disaggregation with NIXL, with Mooncake, on AMD and with SGLang.
- Dynamo: one recipe each for Llama 3 70B, Qwen3 32B, gpt-oss, A.X-K2, DeepSeek V4.1, Qwen3.5, GLM-5.3-Flash, Kimi K3 and
  Nemotron 3 Ultra on vLLM, and for DeepSeek R1, GLM-5, Qwen3.8, Kimi K3 and Nemotron 3 Super on SGLang.

The settings of a side are:

- ``tp``: its attention ranks. ``dp``: it has several data-parallel ranks. ``cp`` and ``dcp``: context parallelism.
- ``draft``: its drafter. ``fp8`` and ``indexer``: the types of its KV and index keys. ``block``: its block or page size.
- vLLM: ``backend`` is the attention backend that it asks for, and ``multi`` a MultiConnector that adds Mooncake's store.
- SGLang: ``staging-buffer`` is SGLANG_DISAGG_STAGING_BUFFER=1, ``mem-pool`` is SGLANG_MOONCAKE_CUSTOM_MEM_POOL=True, ``hicache``
  is --enable-hierarchical-cache, and ``layer-split`` is --enable-dsa-cache-layer-split.
"""

import csv
from pathlib import Path
from typing import NamedTuple

# Each kind of KV cache, and a model by which the support matrix lists it.
KINDS = {
    "full": "Llama",
    "window": "gpt-oss",
    "mla": "DeepSeek V3",
    "indexer": "GLM-5",
    "compressed": "DeepSeek V4",
    "index-keys": "MiniMax M3",
    "gdn": "Qwen3.5",
    "kda": "Kimi K3",
    "mamba": "Nemotron-H",
    "replayed": "DeepSeek V4.1",
    "gdn-ring": "GLM-5-Next",
    "convolution": "Inkling",
}


class Recipe(NamedTuple):
    """One combination, which ``num_published`` recipes share. ``prefill`` and ``decode`` map settings to their values."""

    name: str
    source: str
    num_published: int
    engine: str
    kind: str
    prefill: dict
    decode: dict


def list_recipes(engine):
    """Return the combinations of "vllm" or "sglang"."""
    lines = Path(__file__).with_suffix(".csv").read_text().splitlines()
    return [_parse_row(row) for row in csv.DictReader(lines) if row["engine"] == engine]


def find_required_change(recipe):
    """Return the flag that a recipe must change besides the connector, or None."""
    if recipe.prefill.get("indexer") != recipe.decode.get("indexer"):
        return "--attention-config.indexer_kv_dtype"
    if "layer-split" in recipe.prefill:
        return "--enable-dsa-cache-layer-split"
    if recipe.engine == "sglang" and "dcp" in recipe.decode:
        return "--dcp-size"
    if recipe.kind == "compressed" and recipe.prefill.get("draft") != recipe.decode.get("draft"):
        return "--speculative-algorithm"
    return None


def _parse_row(row):
    name = "{source} {kind}: {prefill} to {decode}; {both}".format_map(row).removesuffix("; ")
    shared = _parse_settings(row["both"])
    prefill = shared | _parse_settings(row["prefill"])
    decode = shared | _parse_settings(row["decode"])
    return Recipe(name, row["source"], int(row["count"]), row["engine"], row["kind"], prefill, decode)


def _parse_settings(text):
    settings = {}
    for word in text.split():
        name, _, value = word.partition("=")
        settings[name] = int(value) if value.isdecimal() else value or True
    return settings
