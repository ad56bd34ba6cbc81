"""Decides whether two instances would draw a request's first token from the same distribution, given the same logits.

The decision never depends on which token was sampled. If the decode instance resampled only certain tokens, such as stop tokens,
those would become rarer than they should be.
"""

from __future__ import annotations

from kvferry.common.protocol.digest import hash_values
from kvferry.workers.audit.orders import read_order
from kvferry.workers.vllm.compat import first_token as compat
from kvferry.workers.vllm.compat.types import Request, VllmConfig
from kvferry.workers.vllm.messages.first_token import TokenOutcome

# The fields of ``SamplingParams`` that may differ between the prefill and decode instances, because they cannot change a first
# token that is handed off. All other fields must match, including those that a later vLLM adds.
_IGNORED = frozenset(
    {"n", "seed", "max_tokens", "repetition_detection", "skip_clone", "skip_reading_prefix_cache"}
    | {"stop", "include_stop_str_in_output", "output_text_buffer_length", "output_kind", "stream_interval"}
    | {"detokenize", "skip_special_tokens", "spaces_between_special_tokens", "flat_logprobs", "_detokenize_logprobs"}
)


def find_obstacle(request: Request) -> TokenOutcome | None:
    """Return why a decode request cannot use the first token that its prefill instance sampled, or None if it may.

    This checks only the request itself, such as whether it has a seed. The two instances' settings are compared separately.
    """
    params = request.sampling_params
    if params is None or request.resumable or getattr(params, "trace_decode_token_ids", None):
        return TokenOutcome.ENGINE
    if request.num_output_tokens:
        return TokenOutcome.RESUMED
    if params.logprobs is not None or getattr(params, "logprob_token_ids", None):
        return TokenOutcome.LOGPROBS
    # A seeded request samples locally, because it would also need the state of the prefill instance's random generator.
    if params.seed is not None and params.temperature:
        return TokenOutcome.SEED
    # With min_tokens, the decode instance must sample the first token itself. Routers remove min_tokens from the prefill request,
    # so the prefill instance could sample a stop token too early.
    if params.min_tokens:
        return TokenOutcome.MIN_TOKENS
    order = read_order(request.kv_transfer_params)
    # The router audits some requests to check that their KV is correct. Only an audit that compares exact KV hashes can verify a
    # first token from the prefill instance. In any other audit, the decode instance samples that token itself.
    if order is not None and not order.wants_digests:
        return TokenOutcome.AUDIT
    return None


def digest_settings(engine: VllmConfig, request: Request) -> str:
    """Return a digest of the settings with which this engine samples a request's first token from its logits."""
    fields = {name: value for name, value in compat.read_params(request).items() if name not in _IGNORED}
    extra_args = fields["extra_args"] or {}
    fields["extra_args"] = {name: value for name, value in extra_args.items() if not _is_for_connectors(name)}
    fields["stop_token_ids"] = set(fields["stop_token_ids"] or ())
    # Sort sets for a stable digest. Dicts keep their order, because the order of a JSON schema's keys affects the output.
    ordered = {name: sorted(value) if isinstance(value, set | frozenset) else value for name, value in fields.items()}
    return hash_values(ordered, compat.describe_sampler(engine, request))


def _is_for_connectors(name: str) -> bool:
    return name.endswith("_transfer_params") or name.startswith("kvferry_")
