"""A vLLM worker extension that slows or crashes engine steps. Tests call it through ``/collective_rpc``."""

import os
import time

from tests.vllm.support.plugins.trainer_extension import TrainerExtension


class FaultExtension(TrainerExtension):
    def get_pid(self):
        return os.getpid()

    def set_faults(self, step_seconds=0, token_seconds=0, fatal_length=0):
        """Slow each step by ``step_seconds`` plus ``token_seconds`` per token, and raise on a prompt of ``fatal_length``."""
        runner = self.model_runner
        execute = vars(self).setdefault("_execute_without_faults", runner.execute_model)

        def execute_model(step, *args, **kwargs):
            if any(len(request.prompt_token_ids) == int(fatal_length) for request in step.scheduled_new_reqs):
                time.sleep(1)  # Under concurrent dispatch, the decode instance receives the request meanwhile.
                raise RuntimeError("injected crash")
            if step.total_num_scheduled_tokens:
                time.sleep(float(step_seconds) + float(token_seconds) * step.total_num_scheduled_tokens)
            return execute(step, *args, **kwargs)

        runner.execute_model = execute_model
