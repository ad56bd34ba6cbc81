"""``python -m kvferry.bench.reuse.service MODULE ARGUMENTS``: run another store's server and exit when the parent does."""

from __future__ import annotations

import runpy
import sys

from kvferry.common.lifeline import die_with_parent

if __name__ == "__main__":
    die_with_parent()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
