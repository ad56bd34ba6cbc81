"""A simulated pool of four instances."""

from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.model.timing import EngineSpec

MODEL = "simulated"
# A large model with a small batch, so that few requests saturate it.
ENGINE = EngineSpec(
    step_seconds=0.015,
    token_seconds=7e-5,
    attention_seconds=1.3e-9,
    context_seconds=3e-8,
    request_seconds=0.003,
    kv_bytes_per_token=327_680,
    kv_tokens=400_000,
    block_tokens=512,
    max_batched_tokens=8192,
    max_sequences=16,
    host_bandwidth=5e10,
)
SPEC = ClusterSpec(engine=ENGINE, num_prefills=0, num_decodes=0, num_pooled=4, nic_bandwidth=5e10)
