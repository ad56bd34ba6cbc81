"""``python -m tests.kvferry.bench.forked_turns FLAGS`` runs ``kvferry bench turns`` with engines that share their imports.

Otherwise each process of five engines imports vLLM or SGLang, which takes minutes on two cores. Forking is safe only on the CPU.
"""

import asyncio
import gc
import os
import runpy
import sys
import tempfile

from prometheus_client import values

from kvferry.cli import main
from kvferry.common.lifeline import die_with_parent
from tests.support.preloading import Preloaded

# The variables that differ between the engines.
LATE = ("TMPDIR", "KVFERRY_", "UCX_", "VLLM_NIXL_", "VLLM_PLUGINS")
DEFAULT_GC_THRESHOLD = 700


def start_process(*command, original=asyncio.create_subprocess_exec, **options):
    python, _, _, module, *arguments = command
    if not module.endswith("_server"):
        return original(*command, **options)
    imports = "tests.sglang.support.imports" if "sglang" in module else "tests.vllm.support.launchers.imports"
    return original(
        Preloaded(python, imports, late=LATE), "-m", "tests.kvferry.bench.forked_turns", module, *arguments, **options
    )


def record_trails():
    """Record streams as on vLLM's V2 model runner, which GPUs use and its wheel for CPUs lacks.

    The V1 runner cannot resume a trail, so the router would have it echo the prompt's token IDs. No turn here fails over.
    """
    from kvferry.workers.vllm.compat import resume

    resume.find_setting_obstacle = lambda engine: None


def serve(module):
    gc.set_threshold(DEFAULT_GC_THRESHOLD)  # The imports have raised it, which would hide the cost of allocations.
    tempfile.tempdir = None
    if "sglang" in module:
        die_with_parent()
        os.environ["KVFERRY_TEST_SHORT_ATTENTION"] = "1"
        os.environ["PROMETHEUS_MULTIPROC_DIR"] = tempfile.mkdtemp()
        values.ValueClass = values.get_value_class()  # The imports chose it before that variable was set.
        runpy.run_module("tests.sglang.support.launch_server", run_name="__main__")
    else:
        from tests.vllm.support.launchers.forking import fork_workers

        fork_workers()
        record_trails()
        runpy.run_module(module, run_name="__main__")


def run_benchmark(flags):
    os.environ["OMP_NUM_THREADS"] = "1"
    asyncio.create_subprocess_exec = start_process
    return main(["bench", "turns", *flags])


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].endswith("_server"):
        serve(sys.argv.pop(1))
    else:
        sys.exit(run_benchmark(sys.argv[1:]))
