"""The doctor's rank on device memory. Only SGLang's cache is filled without kernels, which the stand-in does not run."""

from contextlib import ExitStack

from kvferry.cli.checks.device_paths.rank import Rank
from kvferry.cli.checks.device_paths.verdict import Engine, Fault
from kvferry.types import DevicePath
from tests.system.cuda.conftest import GPU


def test_doctor_fills_a_test_kv_cache_on_the_given_gpu_and_detects_its_corruption():
    with ExitStack() as stack:
        rank = Rank(stack, GPU.index, Engine.SGLANG, DevicePath.STAGED, 64, {})
        rank.prepare(1, "")
        assert rank.verify() is None
        assert {tensor.device for tensor in rank._tensors} == {GPU}
        rank._tensors[0].copy_(rank._tensors[1].cpu())
        assert rank.verify().fault is Fault.CORRUPT
