"""Audits every request of the simulation, and then damages copies. ``python -m tests.sim.vllm.audits FIRST COUNT`` runs seeds.

Under the plan's traffic and faults, no copy may be blamed, and each sketch must equal that of a recomputation. Afterwards, a
hand-off and a hit in the store must be compared completely, and any ``damage`` to them must be found.
"""

import sys

import tests.sim.vllm.__main__  # isort: skip  # noqa: F401 - It sets the environment for vLLM.

from tests.sim.vllm.audits.runs import search

if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    sys.exit(bool(search(range(first, first + count))))
