"""Importing this makes a worker's first step for a request slow. An RPC could not, because a router's canary may come first."""

import time

from vllm.v1.worker.gpu_worker import Worker

from tests.vllm.support.plugins.pace_extension import PaceExtension

__all__ = ["PaceExtension"]

_FIRST_STEP_SECONDS = 15
_execute_warm = Worker.execute_model


def _execute_cold(self, step):
    if any(each.req_id.startswith("cmpl") for each in step.scheduled_new_reqs):  # vLLM's own warm-up has other IDs.
        Worker.execute_model = _execute_warm
        print("compiling kernels", flush=True)
        time.sleep(_FIRST_STEP_SECONDS)
    return _execute_warm(self, step)


Worker.execute_model = _execute_cold
