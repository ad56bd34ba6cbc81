"""Runs the ``vllm`` command with stand-ins for what process snapshots and ``--load-format model_share`` need of a GPU."""

import base64
import runpy

import torch
from vllm.config.model_share import ModelShareConfig
from vllm.device_allocator.sleep_mode_backend import CuMemBackend
from vllm.platforms.cpu import CpuPlatform
from vllm.preload import protocol
from vllm.preload.weight_seed import core, mooncake
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu_worker import Worker


class InlineMover(core.WeightMover):
    """Sends the weights in the control message, in place of RDMA."""

    name = core.MOONCAKE_BACKEND

    def prepare_seed(self, storages):
        tensors = [torch.empty(0, dtype=torch.uint8).set_(each.storage) for each in storages]
        return {"backend": self.name, "contents": [base64.b64encode(each.numpy()).decode() for each in tensors]}

    def copy_into(self, storages, seed, buffers):
        for content, buffer in zip(seed["contents"], buffers, strict=True):
            buffer.copy_(torch.tensor(bytearray(base64.b64decode(content)), dtype=torch.uint8))


def allow_model_share():
    mooncake.MooncakeMover = InlineMover
    protocol.check_ipc_platform_support = lambda: None
    torch.accelerator.current_device_index = lambda: 0
    ModelShareConfig.listen_address = lambda config, rank, _: ("127.0.0.1", config.port + rank)


def allow_snapshots():
    """Use the GPU worker's code, which releases the memory of an extensible cache and calls the connector."""
    CpuPlatform.is_sleep_mode_available = lambda _: True
    CuMemBackend.discard = lambda *_: None
    CuMemBackend.resume = lambda *_: None
    CPUWorker.discard = Worker.discard
    CPUWorker.wake_up = Worker.wake_up


if __name__ == "__main__":
    allow_model_share()
    allow_snapshots()
    runpy.run_module("tests.vllm.support.launchers.forking", run_name="__main__")
