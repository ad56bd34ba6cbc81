"""``python -m tests.sglang COMMAND ...`` runs ``kvferry up`` or ``kvferry bench sglang`` with SGLang on the CPU."""

import os
import shlex
import sys

from tests.sglang.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON

HICACHE_ARGUMENTS = ("--hicache-ratio=2", "--hicache-io-backend=direct", "--hicache-mem-layout=page_first_direct")

flags = shlex.join((*CPU_ARGUMENTS, *HICACHE_ARGUMENTS, "--max-running-requests=8"))
os.execve(PYTHON, [PYTHON, "-m", "kvferry.cli", *sys.argv[1:], f"--sglang-args={flags}"], os.environ | CPU_ENVIRONMENT)  # noqa: S606
