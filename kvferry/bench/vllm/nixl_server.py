"""Runs ``vllm serve`` with NIXL's progress thread disabled.

The thread occupies a core, and vLLM has no setting to turn it off. The patch is applied on import because vLLM's subprocesses
re-import this module.
"""

from __future__ import annotations

import sys
from functools import partial

from vllm.distributed import nixl_utils
from vllm.entrypoints.cli.main import main

from kvferry.common.lifeline import die_with_parent

nixl_utils.nixl_agent_config = partial(nixl_utils.nixl_agent_config, enable_prog_thread=False)

if __name__ == "__main__":
    die_with_parent()
    sys.argv[1:1] = ["serve"]
    main()
