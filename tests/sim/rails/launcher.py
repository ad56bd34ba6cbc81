"""Builds the stand-in library, and runs seeds in a process that preloads it."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
_SOURCES = Path(__file__).parent / "standin"


def build_library():
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(_SOURCES.iterdir()))).hexdigest()
    library = ROOT / "build/sim-rails" / f"{digest[:16]}.so"
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")
        unit = "".join(f'#include "{path}"\n' for path in sorted(_SOURCES.glob("*.cpp")))
        flags = ["-std=c++17", "-O1", "-Wall", "-U_FORTIFY_SOURCE", "-shared", "-fPIC", "-fvisibility-inlines-hidden"]
        command = ["c++", *flags, "-Wl,-soname,libibverbs.so.1", "-x", "c++", "-", "-o", unfinished]
        subprocess.run(command, input=unit, text=True, check=True)
        unfinished.rename(library)
    return library


def launch(arguments, **options):
    """Run ``runner`` with these arguments. ``options`` go to ``subprocess.run``."""
    variables = {
        "LD_PRELOAD": str(build_library()),
        "PYTHONHASHSEED": "0",
        "OPENBLAS_NUM_THREADS": "1",
        # Short-lived threads reuse their stacks and one heap, which saves most page faults.
        "GLIBC_TUNABLES": "glibc.malloc.arena_max=1:glibc.malloc.top_pad=16777216:glibc.pthread.stack_cache_size=1073741824",
    }
    command = [sys.executable, "-m", "tests.sim.rails.runner", *arguments]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False, **options)
