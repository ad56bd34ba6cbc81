"""Which requests must stay on a leaving instance."""

import json

import pytest

from kvferry.router.backends.proxy.resume.movable import has_media_url
from kvferry.router.payloads.bodies import MAX_PARSED_BYTES, read

URL = "http://127.0.0.1/a.png"
INLINE = "data:image/png;base64,AAAA"


@pytest.mark.parametrize("padding", [0, MAX_PARSED_BYTES], ids=["parsed", "raw"])
@pytest.mark.parametrize(
    ("field", "part", "expected"),
    [
        ("messages", {"type": "image_url", "image_url": {"detail": "low", "url": URL}}, True),
        ("messages", {"video_url": URL}, True),
        ("messages", {"type": "tool_result", "content": [{"type": "image", "source": {"type": "url", "url": URL}}]}, True),
        ("input", {"type": "input_image", "image_url": URL}, True),
        ("input", {"type": "input_image", "image_url": INLINE}, False),
        ("messages", {"type": "image_url", "image_url": {"url": INLINE}}, False),
        ("messages", {"type": "tool_use", "input": {"url": URL}}, False),
        ("messages", {"type": "text", "text": json.dumps({"image_url": URL}, separators=(",", ":"))}, False),
    ],
)
def test_has_media_url_is_true_only_for_media_that_the_engine_must_download(padding, field, part, expected):
    body = {field: [{"role": "user", "content": [{"type": "text", "text": "a" * padding}, part]}]}
    assert has_media_url(read(json.dumps(body).encode())) is expected
