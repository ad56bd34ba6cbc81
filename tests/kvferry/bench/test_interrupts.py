"""A benchmark that receives a signal stops its servers before it exits."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, signal
from kvferry.bench.interrupts import run_interruptibly

async def measure():
    try:
        signal.raise_signal({number})
        await asyncio.sleep({seconds})
    finally:
        signal.raise_signal(signal.SIGHUP)
        await asyncio.sleep(0.01)
        print("cleaned up")

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.{on_hang_up})
try:
    run_interruptibly(measure())
except KeyboardInterrupt:
    print("interrupted")
"""


def run(number: signal.Signals, on_hang_up: str, seconds: float) -> list[str]:
    program = PROGRAM.format(number=int(number), on_hang_up=on_hang_up, seconds=seconds)
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
def test_cleanup_completes_despite_a_second_signal(number: signal.Signals) -> None:
    assert run(number, "SIG_DFL", 60) == ["cleaned up", "interrupted"]


def test_ctrl_c_interrupts_a_benchmark() -> None:
    assert run(signal.SIGINT, "SIG_IGN", 60) == ["cleaned up", "interrupted"]


def test_hang_up_is_ignored_under_nohup() -> None:
    assert run(signal.SIGHUP, "SIG_IGN", 0.01) == ["cleaned up"]
