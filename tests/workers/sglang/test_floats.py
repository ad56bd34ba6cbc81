"""The search for NaN and infinity in host pages agrees with torch for every format that it reads."""

from types import SimpleNamespace

import pytest
import torch

from kvferry.workers.sglang.store.floats import FloatPages


class MambaPoolHost(SimpleNamespace):
    layout = "page_first"
    page_size = 1
    slot_state_buffers = ()
    conv_buffer = ()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float8_e5m2, torch.float8_e4m3fn])
def test_exactly_the_values_that_are_not_finite_end_the_prefix(dtype):
    # Each page has one value. Its two highest bytes, which hold the sign and the exponent, take every value near a limit.
    highest = torch.cartesian_prod(torch.tensor([0x00, 0x7F, 0x80, 0xFF]), torch.arange(256)).to(torch.uint8)
    content = torch.nn.functional.pad(highest, (2, 0))[:, -dtype.itemsize :].contiguous()
    values = content.view(dtype)
    pages = FloatPages(MambaPoolHost(temporal_buffer=values), "auto")
    counts = [pages.count_finite(["key"], torch.tensor([page])) for page in range(len(values))]
    assert pages.is_readable
    assert counts == values.float().isfinite().flatten().int().tolist()


def test_pool_of_bytes_or_of_an_unknown_class_is_not_readable():
    assert not FloatPages(MambaPoolHost(temporal_buffer=torch.zeros(2, 4, dtype=torch.uint8)), "auto").is_readable
    assert not FloatPages(SimpleNamespace(dtype=torch.bfloat16), "auto").is_readable
