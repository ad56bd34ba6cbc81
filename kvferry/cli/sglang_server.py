"""``python -m kvferry.cli.sglang_server ARGUMENTS``: run an SGLang server and exit when the parent process does."""

from __future__ import annotations

import runpy

from kvferry.common.lifeline import die_with_parent

if __name__ == "__main__":  # SGLang's own processes import this module again.
    die_with_parent()
    runpy.run_module("sglang.launch_server", run_name="__main__")
