"""A vLLM worker extension that fixes the duration of steps, or spoils them. Tests call it through ``/collective_rpc``."""

import itertools
import math
import time


class PaceExtension:
    def set_pace(self, step_seconds, token_seconds, first_step_seconds=0):
        """Make each step take ``step_seconds`` plus ``token_seconds`` per token, and the next at least ``first_step_seconds``.

        The CPU's own work is part of that time, as it is beside a GPU. So the pace holds on a busy machine.
        """
        runner = self.model_runner
        execute = vars(self).setdefault("_execute_unpaced", runner.execute_model)
        min_seconds = float(first_step_seconds)
        ended_at = 0.0

        def execute_model(step, *args, **kwargs):
            nonlocal min_seconds, ended_at
            started_at = ended_at if step.scheduled_cached_reqs.req_ids else time.monotonic()
            output = execute(step, *args, **kwargs)
            if step.total_num_scheduled_tokens:
                seconds = max(min_seconds, float(step_seconds) + float(token_seconds) * step.total_num_scheduled_tokens)
                min_seconds = 0.0
                now = time.monotonic()
                ended_at = max(now, started_at + seconds)
                time.sleep(ended_at - now)
            return output

        runner.execute_model = execute_model

    def compute_nans(self, num_steps="inf", num_clean_steps=0):
        """Act like a faulty GPU: the weights stay as they are, and all new KV is NaN for a number of steps."""
        numbers = itertools.count(-int(num_clean_steps))
        norm = self.get_model().model.layers[0].input_layernorm
        norm.register_forward_hook(lambda _, __, output: output * math.nan if 0 <= next(numbers) < float(num_steps) else output)

    def compute_nans_for(self, token):
        """Act like a model in which one token overflows, so that a client can provoke NaN."""
        embedding = self.get_model().model.embed_tokens
        embedding.register_forward_hook(lambda _, ids, output: output.masked_fill((ids[0] == int(token))[..., None], math.nan))

    def hide_nans(self, num_steps):
        """Act like a release that does not notice NaNs, and therefore stores and hands off their KV."""
        model = self.get_model().model
        numbers = itertools.count()

        def hide(_, __, output):
            if next(numbers) < int(num_steps):  # Only vLLM's own implementation of the norm also returns the residual.
                (output[0] if isinstance(output, tuple) else output).nan_to_num_()

        model.norm.register_forward_hook(hide)
