"""Runs the ``vllm`` command in a forked process group, and again whenever that exits. Restarts skip the slow imports."""

import contextlib
import os
import signal
import sys

from tests.vllm.support.launchers.forking import fork_workers

if __name__ == "__main__":
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    import psutil
    import vllm.entrypoints.cli.benchmark.main
    import vllm.entrypoints.cli.serve
    import vllm.model_executor.models.llama
    import vllm.v1.worker.cpu_worker  # noqa: F401
    from vllm.entrypoints.cli.main import main

    fork_workers()
    # A forked engine core shares the port. vLLM's shutdown looks it up for a log line, and fails if it exits meanwhile.
    psutil.net_connections = lambda *_, **__: []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while pid := os.fork():
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # The process ID stays reserved until the group is killed.
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) > 0:
            sys.exit(1)
    os.setpgid(0, 0)
    main()
