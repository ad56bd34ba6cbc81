"""Pin existing host memory, such as an arena, with CUDA so that the device can access it by DMA."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.errors import MemoryUnavailableError

__all__ = ["pinned"]


@contextlib.contextmanager
def pinned(ring: npt.NDArray[np.uint8], cudart: Any = None) -> Iterator[None]:
    """Keep ``ring`` pinned for the duration of the context. All copies that use it must finish before the context exits.

    ``cudart`` defaults to torch's CUDA runtime binding. Raises MemoryUnavailableError if CUDA cannot pin the memory.
    """
    if cudart is None:
        import torch

        cuda: Any = torch.cuda  # torch.cuda is only partly annotated.
        cudart = cuda.cudart()
    address = ring.ctypes.data
    error = cudart.cudaHostRegister(address, ring.nbytes, 0)
    if int(error):
        raise MemoryUnavailableError(
            f"a staging ring of {ring.nbytes} bytes cannot be pinned",
            why=f"CUDA error {int(error)}",
            hint="Check free host memory and the locked-memory limit (`ulimit -l`).",
        )
    try:
        yield
    finally:
        cudart.cudaHostUnregister(address)
