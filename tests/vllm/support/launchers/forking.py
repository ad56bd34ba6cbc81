"""Runs the ``vllm`` command with forked instead of spawned engine and worker processes, which then share one import of vLLM."""

import gc
import multiprocessing
import os
import time
from types import SimpleNamespace


def fork_workers():
    """Undo the CPU platform's choice of ``spawn``. Forking is safe with the single OpenMP thread that the tests use."""
    from vllm.platforms.cpu import CpuPlatform

    update = CpuPlatform.check_and_update_config

    def update_and_fork(config):
        update(config)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"
        import vllm.v1.worker.cpu_worker  # noqa: F401

    CpuPlatform.check_and_update_config = staticmethod(update_and_fork)
    _fork_api_servers()
    if "PYTEST_CURRENT_TEST" in os.environ:  # Benchmarks measure vLLM's own polling.
        _sleep_between_polls()


def _fork_api_servers():
    """vLLM always spawns them if there are several."""
    from prometheus_client import values
    from vllm.v1 import utils
    from vllm.v1.metrics import prometheus

    run = utils.run_api_server_worker_proc
    parents_directory = []  # Dropping the last reference would remove it.

    def run_with_shared_metrics(*args):
        values.ValueClass = values.get_value_class()  # It was chosen before vLLM set PROMETHEUS_MULTIPROC_DIR.
        parents_directory.append(prometheus._prometheus_multiproc_dir)
        prometheus._prometheus_multiproc_dir = None
        run(*args)

    utils.run_api_server_worker_proc = run_with_shared_metrics
    utils.multiprocessing = SimpleNamespace(**vars(multiprocessing))
    utils.multiprocessing.get_context = lambda _: multiprocessing.get_context("fork")


def _sleep_between_polls():
    """Keep the engine core and its workers from spinning on their queues. Tests run more ranks than there are cores."""
    from vllm.distributed.device_communicators import shm_broadcast

    shm_broadcast.sched_yield = lambda: time.sleep(0.001)


if __name__ == "__main__":
    os.environ["TORCHDYNAMO_DISABLE"] = "1"  # Even in eager mode, each tensor-parallel rank would run the C++ compiler.
    gc.set_threshold(200_000)  # Collections take an eighth of the imports' time.
    from vllm.entrypoints.cli.main import main

    fork_workers()
    main()
