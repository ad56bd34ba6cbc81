from types import SimpleNamespace

import pytest
import torch

from kvferry.errors import LayoutMismatchError
from kvferry.workers.sglang.store.host_pool import view_host_pool


def make_pool(buffer, list_spans):
    def get_page_buffer_meta(indices):
        spans = list_spans(buffer, int(indices[0]) // 4)
        return [span.data_ptr() for span in spans], [span.nbytes for span in spans]

    return SimpleNamespace(
        page_size=4, size=20, layer_num=3, layout="test", kv_buffer=buffer, get_page_buffer_meta=get_page_buffer_meta
    )


@pytest.mark.parametrize(
    ("shape", "list_spans"),
    [
        ((2, 5, 3, 4, 8), lambda buffer, page: [*buffer[:, page]]),
        ((2, 3, 5, 4, 8), lambda buffer, page: [each[layer, page] for layer in range(3) for each in buffer]),
        ((5, 3, 4, 8), lambda buffer, page: [buffer[page]]),
        ((5, 8), lambda buffer, page: [buffer[page, :2], buffer[page, 2:]]),
    ],
    ids=["page_first", "layer_first", "latent", "unequal"],
)
def test_host_pool_views_expose_exactly_the_bytes_of_each_page(shape, list_spans):
    buffer = torch.zeros(shape)
    views = view_host_pool(make_pool(buffer, list_spans))
    torch.arange(buffer.numel(), out=buffer.view(-1))
    for page in range(5):
        assert [view[page].tobytes() for view in views] == [span.numpy().tobytes() for span in list_spans(buffer, page)]


def test_host_pool_with_unevenly_spaced_pages_or_pages_outside_its_buffer_is_refused():
    buffer, other = torch.zeros(2, 5, 8)
    for list_spans in (lambda _, page: [buffer[page // 2]], lambda _, page: [buffer[page], other[page]]):
        with pytest.raises(LayoutMismatchError):
            view_host_pool(make_pool(buffer, list_spans))
