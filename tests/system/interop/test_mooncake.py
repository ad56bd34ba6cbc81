"""The same calls on Mooncake's wheel, on our API and on the model that the quick suite uses."""

import ctypes
import re
import subprocess
from contextlib import ExitStack
from importlib import metadata, util
from pathlib import Path

import numpy as np
import pytest

from tests.benchmarks.store import contenders
from tests.workers.mooncake.mooncake_calls import Model, compare


@pytest.fixture
def cuda_without_devices(tmp_path, monkeypatch):
    """Let Mooncake's CUDA build load, here and in its servers, with a driver whose every call returns CUDA_ERROR_NO_DEVICE."""
    package = Path(util.find_spec("mooncake").origin).parent
    binaries = [package / "mooncake_client", *package.glob("*store*.so")]
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *binaries], text=True)
    source = "".join(f"int {name}() {{ return 100; }}" for name in set(re.findall(r"\bcu[A-Z]\w+", symbols)))
    driver = tmp_path / "libcuda.so.1"
    compiler = ["cc", "-x", "c", "-shared", "-fPIC", f"-Wl,-soname,{driver.name}", "-o", driver, "-"]
    subprocess.run(compiler, input=source, text=True, check=True)
    runtime = metadata.distribution("nvidia-cuda-runtime-cu12").locate_file("nvidia/cuda_runtime/lib/libcudart.so.12")
    for library in (driver, runtime):
        ctypes.CDLL(str(library))
        monkeypatch.setenv("LD_LIBRARY_PATH", str(library.parent), prepend=":")


@pytest.fixture
def real_store(cuda_without_devices, monkeypatch):
    """A client of a real master, whose leases outlast the test, and of a separate store process."""
    start_server = contenders._start_server

    def start_with_long_leases(stack, command, address):
        start_server(stack, command + ["--default_kv_lease_ttl=1h"] * command[0].endswith("master"), address)

    monkeypatch.setattr(contenders, "_start_server", start_with_long_leases)
    buffer = np.zeros((1, 4096), np.uint8)
    with ExitStack() as stack:
        yield contenders.Mooncake(stack, buffer, is_local=False)._store


def test_random_store_api_calls_give_the_same_results_on_kvferry_as_on_mooncake(real_store, open_mooncake, run_seed):
    version = metadata.version(metadata.packages_distributions()["mooncake"][0])
    ours = open_mooncake(mooncake_version=version)
    for seed in range(run_seed, run_seed + 50):
        compare(seed, real_store, ours, Model(version))
