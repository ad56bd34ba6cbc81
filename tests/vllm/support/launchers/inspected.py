"""Runs ``vllm`` with forks. Once ``KVFERRY_TEST_INSPECTION`` is a directory, each process reports there what has changed."""

import gc
import json
import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType

from tests.vllm.support.launchers.forking import fork_workers


def _is_vllms(name):
    return isinstance(name, str) and name.partition(".")[0] == "vllm"


def _read_attributes():
    """Return each attribute of vLLM's modules and classes, by the name of its owner and its own."""
    owners = {name: module for name, module in list(sys.modules.items()) if _is_vllms(name) and module}
    for name, module in list(owners.items()):
        classes = [each for each in list(vars(module).values()) if issubclass(type(each), type) and each.__module__ == name]
        owners |= {f"{name}:{each.__name__}": each for each in classes}
    return {name: dict(vars(owner)) for name, owner in owners.items()}


def _is_our_code(value):
    if type(value) is partial:
        return _is_our_code(value.func)
    if type(value) in (MethodType, staticmethod, classmethod):
        return _is_our_code(value.__func__)
    return type(value) is FunctionType and value.__globals__.get("__name__", "").startswith("kvferry")


def _inspect(before):
    after = _read_attributes()
    changed = set()
    for owner, attributes in before.items():
        changed.update(f"{owner}.{name}" for name, value in attributes.items() if after[owner].get(name, after) is not value)
    instances = [each for each in gc.get_objects() if _is_vllms(type(each).__module__) and type(each).__dictoffset__]
    patched = {"SIGTERM"} if _is_our_code(signal.getsignal(signal.SIGTERM)) or "_KVFERRY_SHUTDOWN_GATE" in os.environ else set()
    for owner, attributes in (*after.items(), *((type(each).__name__, dict(vars(each))) for each in instances)):
        patched.update(f"{owner}.{name}" for name, value in attributes.items() if _is_our_code(value) or "kvferry" in str(name))
    return {
        "changed": sorted(changed),
        "patched": sorted(patched),
        "classes": sorted({type(each).__name__ for each in instances}),
    }


def _report(before):
    folder = Path(os.environ["KVFERRY_TEST_INSPECTION"])
    while not folder.is_dir():
        time.sleep(0.2)
    path = folder / f"{multiprocessing.current_process().name}-{os.getpid()}"
    path.write_text(json.dumps(_inspect(before)))
    path.rename(f"{path}.json")


if __name__ == "__main__":
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    gc.set_threshold(200_000)
    gc.freeze = lambda: None  # vLLM would hide its objects from the search.
    from vllm.entrypoints.cli.main import main

    fork_workers()
    at_start = _read_attributes()

    def start_reporter():
        threading.Thread(target=_report, args=(at_start,), daemon=True).start()

    os.register_at_fork(after_in_child=start_reporter)
    start_reporter()
    main()
