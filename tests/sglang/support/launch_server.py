"""Runs ``sglang.launch_server`` after :mod:`tests.sglang.support.imports`, with the settings that differ between servers."""

import os
import runpy
import sys
from contextlib import nullcontext
from importlib import import_module

import_module("tests.sglang.support.imports")
import_module("cpu_patches").patch_nixl()
import_module("sglang.srt.managers.scheduler").TEST_RETRACT = "SGLANG_TEST_RETRACT" in os.environ
if any(each.startswith("--speculative-algorithm=EAGLE") for each in sys.argv):
    import_module("cpu_speculation").install()
if "KVFERRY_TEST_FAULT" in os.environ:
    import_module("tests.sglang.support.planted").install()
del sys.modules["sglang.launch_server"]  # runpy warns about a module that is already imported.
renamed = os.environ.get("KVFERRY_TEST_RENAMED", "").split()
with import_module("tests.sglang.support.names").rename(renamed) if renamed else nullcontext():
    runpy.run_module("sglang.launch_server", run_name="__main__", alter_sys=True)
