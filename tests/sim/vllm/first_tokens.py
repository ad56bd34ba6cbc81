"""Draws what the two halves of a split request sample with, and checks which instance has sampled its first token.

The oracle is the engines' record of their steps: a token that precedes a request's first step is the prefill instance's.
"""

from dataclasses import replace

from kvferry.workers.vllm.resume.messages import ModelOrder
from tests.sim.data_net import Violation

# The settings of the prefill and the decode request, and whether the prefill's token is then right for the response.
_SETTINGS = (
    *[({}, {}, True)] * 8,
    ({"top_p": 0.9, "logit_bias": {3: 1.0}}, {"top_p": 0.9, "logit_bias": {3: 1.0}}, True),
    ({"temperature": 0.0}, {"temperature": 0.0, "seed": 1}, True),
    ({}, {"stop": ["end"], "skip_special_tokens": False}, True),
    ({"temperature": 0.6}, {}, False),
    ({}, {"repetition_penalty": 1.1}, False),
    ({"allowed_token_ids": [1, 2]}, {"allowed_token_ids": [1, 3]}, False),
    ({}, {"seed": 1}, False),
    ({"seed": 1}, {}, False),
    ({"logprobs": 0}, {"logprobs": 0}, False),
    ({}, {"min_tokens": 1}, False),
)
_WHOLE_PROMPT_MANAGERS = {"FullAttentionManager", "RSWAManager"}


class SplitJob:
    """The ``prefill`` and ``decode`` halves of a job."""

    def __init__(self, world, name, job):
        self._world = world
        random = world.make_random(f"sampling {name}")
        of_prefill, of_decode, self._is_usable = random.choice(_SETTINGS)
        self.prefill = replace(job, num_tokens=1, stop="", sampling=of_prefill | {"stop_token_ids": job.list_stop_tokens()})
        order = random.choice((None, ModelOrder())) if world.plan.has("failover") else None
        self.decode = replace(job, sampling=of_decode, order=order)

    def check_safety(self, prefill, decode, first, response):
        job = self.decode
        name = response.name
        if job.order is not None and len(response.reports) < len(response.tokens) - len(job.earlier):
            Violation(f"{name} has a token without a report for its trail")
        if name not in decode.adopted:
            return
        if not self._is_usable or job.earlier:
            Violation(f"{name} adopts a token that was sampled with other settings")
        if prefill.num_starts[first.name] == 1 and prefill.token_weights[first.name, len(job.prompt)] != decode.adopted[name]:
            Violation(f"{name} adopts a token of other weights")

    def check_usefulness(self, decode, response):
        """Call this only if kvferry has performed the hand-off."""
        if not self._world.plan.has("first_token"):
            return
        job = self.decode
        faults = self._world.faults
        managers = {group.manager_cls.__name__ for group in decode.kv_cache.scheduled.kv_cache_groups}
        is_disturbed = faults.can_fail_handoffs or faults.cache_resets or response.name in decode.failed_loads
        # An adapter's first request loads it.
        is_promised = self._is_usable and managers <= _WHOLE_PROMPT_MANAGERS and not (job.earlier or job.adapter)
        if is_promised and decode.spec.lookahead <= 1 and not is_disturbed and response.name not in decode.adopted:
            Violation(f"{response.name} samples its first token again")
