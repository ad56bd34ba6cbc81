"""``python -m tests.system.e2e.chaos --minutes=10``: a long run; a seed that is given plays the same faults again."""

from __future__ import annotations

import argparse
import os
import secrets
import tempfile
from pathlib import Path

from tests.system.e2e.chaos.rounds import Result, play, rounds


def main() -> int:
    parser = argparse.ArgumentParser(prog="chaos", description="Kill, stop, cut and fill a cluster under load.")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    parser.add_argument("--folder", type=Path, help="where models and logs are kept (default: a temporary folder)")
    parser.add_argument("--vllm-python", default="", help="run real vLLM with this interpreter instead of the reference engine")
    given = parser.parse_args()
    folder = given.folder or Path(tempfile.mkdtemp(prefix="chaos-"))
    os.environ["KVFERRY_STATE_DIR"] = str(folder.absolute() / "state")
    total = Result()
    for number, round_ in enumerate(rounds(given.seed, given.minutes * 60, given.vllm_python)):
        total.add(play(round_, folder / str(number)))
    print("\n".join(total.tally.wrong))
    engine = " ENGINE=vllm" if given.vllm_python else ""
    print(f"{total}\nlogs: {folder}\nagain: make chaos{engine} MINUTES={given.minutes:g} SEED={given.seed}")
    return 1 if total.tally.wrong else 0


raise SystemExit(main())
