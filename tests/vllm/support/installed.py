"""The interpreters that have vLLM, and what their releases support."""

from __future__ import annotations

import os
from pathlib import Path

PYTHON = os.environ.get("KVFERRY_VLLM_PYTHON", "")
OTHER_PYTHON = os.environ.get("KVFERRY_OTHER_VLLM_PYTHON", "")
"""The last release with a wheel for CPUs, for tests with two versions."""
IS_OFFICIAL = any(Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm-on-cpu.pth"))
"""Whether ``PYTHON`` has vLLM's CUDA wheel, with the plug-in in ``official``."""
HAS_CHECKSUMS = any(Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm/distributed/kv_transfer/kv_checksum"))
"""Whether ``PYTHON`` has a vLLM with ``enable_kv_checksum``."""
