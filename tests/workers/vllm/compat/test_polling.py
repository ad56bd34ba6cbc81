"""A thread's cores, as the kernel has them."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

from kvferry.workers.vllm.compat.polling import IdleAffinity, is_worker_process


def test_thread_is_pinned_to_its_highest_cpu_while_idle_and_may_use_all_cpus_while_working() -> None:
    def look() -> None:
        own = os.sched_getaffinity(0)
        cores = IdleAffinity()
        for _ in range(2):
            cores.work()
            assert os.sched_getaffinity(0) == own
            cores.rest()
            cores.rest()
            assert os.sched_getaffinity(0) == {max(own)}
        cores.work()
        assert os.sched_getaffinity(0) == own

    with ThreadPoolExecutor(1) as thread:  # whose cores are nobody else's
        thread.submit(look).result()


def test_vllm_worker_process_is_distinguished_from_the_engine_core_process():
    def create_rank(self):
        return is_worker_process()

    hosts = [type(name, (), {"create_rank": create_rank})() for name in ("WorkerProc", "EngineCoreProc")]
    assert [each.create_rank() for each in hosts] == [True, False]
