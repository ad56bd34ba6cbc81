"""``python -m tests.sglang COMMAND ...`` runs ``kvferry up`` or ``kvferry bench`` with SGLang on the CPU.

The command ``sim`` runs :mod:`tests.sim.sglang`, and ``bench-audit`` runs :mod:`tests.sglang.bench.bench_audit`.
"""

import os
import shlex
import sys

from tests.sglang.support.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON

MODULES = {"sim": "tests.sim.sglang", "bench-audit": "tests.sglang.bench.bench_audit"}
HICACHE_ARGUMENTS = ("--hicache-ratio=2", "--hicache-io-backend=direct", "--hicache-mem-layout=page_first_direct")

if module := MODULES.get("".join(sys.argv[1:2])):
    os.execve(PYTHON, [PYTHON, "-m", module, *sys.argv[2:]], os.environ | CPU_ENVIRONMENT)  # noqa: S606
arguments = [*CPU_ARGUMENTS, *HICACHE_ARGUMENTS, "--max-running-requests=8"]
command = ["kvferry.cli", *sys.argv[1:]]
if sys.argv[1:3] == ["bench", "turns"]:
    command = ["tests.kvferry.bench.forked_turns", *sys.argv[3:]]
    arguments.remove("--disable-overlap-schedule")
    arguments.append("--chunked-prefill-size=8192")
flags = shlex.join(arguments)
os.execve(PYTHON, [PYTHON, "-m", *command, f"--sglang-args={flags}"], os.environ | CPU_ENVIRONMENT)  # noqa: S606
