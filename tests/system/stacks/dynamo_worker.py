"""Runs ``python -m dynamo.vllm`` without torchvision, which does not import beside the CPU build of torch.

Dynamo imports one function of Qwen2-VL's image processor, and calls it only for images.
"""

import runpy
import sys
import types

PROCESSOR = "transformers.models.qwen2_vl.image_processing_qwen2_vl"

if __name__ == "__main__":
    sys.modules[PROCESSOR] = types.ModuleType(PROCESSOR)
    sys.modules[PROCESSOR].smart_resize = None
    runpy.run_module("dynamo.vllm", run_name="__main__", alter_sys=True)
