"""``python -m kvferry.cli.vllm_server ARGUMENTS``: run ``vllm serve`` and exit when the parent process does."""

from __future__ import annotations

import sys

from kvferry.common.lifeline import die_with_parent

if __name__ == "__main__":  # vLLM's own processes import this module again
    die_with_parent()
    from vllm.entrypoints.cli.main import main

    sys.argv[1:1] = ["serve"]
    main()
