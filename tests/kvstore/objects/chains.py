"""Two chains of block keys that each span several runs."""

from __future__ import annotations

from kvferry.keys import Fingerprint, Namespace, block_keys
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.layout import DType, Layout

MODEL = Fingerprint("m", "r", "float32")
CHAINS = [block_keys(Namespace(name), MODEL, 1, range(3 * RUN_BLOCKS + 2)) for name in ("a", "b")]
LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4)
