"""Identifies the media processor that an SGLang process has loaded.

Store keys do not need this, because SGLang derives the tokens of a media placeholder from the processed content. Those tokens can
differ between instances whose KV is equal, so hand-offs and resumed requests compare the processors instead.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Any

from kvferry.workers.media_processor import hash_processor

# SGLang's own code resizes or recodes media by these environment variables.
_VARIABLES = ("SGLANG_IMAGE_MAX_PIXELS", "SGLANG_RESIZE_RESAMPLE", "VIDEO_MAX_PIXELS", "XHS_VIDEO_JPEG_QUALITY")


@cache
def identify_processor(owner: Any) -> str:
    """Return the digest of the processor of ``owner``, a scheduler or a tokenizer manager, or "" if it has loaded none."""
    from sglang.srt.runtime_context import get_mm

    if owner.processor is None:
        return ""
    return hash_processor(owner.processor, get_mm().mm_process_config or {}, [os.environ.get(name) for name in _VARIABLES])
