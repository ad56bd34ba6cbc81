"""The digest of a loaded media processor, on transformers' own classes."""

import json

from transformers import BlipImageProcessorPil, CLIPImageProcessorPil, LlavaProcessor
from transformers import dynamic_module_utils as remote_code

from kvferry.workers.media_processor import hash_processor
from tests.support.tiny_models import _tokenizer


def test_digest_follows_the_classes_and_settings_but_not_the_path_or_the_template(tmp_path):
    def build(kind=CLIPImageProcessorPil, patch_size=2, template=None, **images):
        return LlavaProcessor(kind(**images), _tokenizer(64), patch_size=patch_size, chat_template=template)

    assert hash_processor(build()) == hash_processor(build(template="other"))
    others = [
        build(image_mean=[0.1] * 3),
        build(resample=0),
        build(crop_size=32),
        build(patch_size=4),
        build(BlipImageProcessorPil),
    ]
    assert len({*map(hash_processor, (build(), *others)), hash_processor(build(), {"fps": 1})}) == 7
    for name in "ab":
        CLIPImageProcessorPil().save_pretrained(tmp_path / name)
    first, second = (CLIPImageProcessorPil.from_pretrained(tmp_path / name) for name in "ab")
    assert hash_processor(first) == hash_processor(second)


def test_digest_covers_remote_code_as_it_was_imported(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_code, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")

    def load(name, scale):
        directory = tmp_path / name
        directory.mkdir()
        (directory / "scaling.py").write_text(f"SCALE = {json.dumps(scale)}\n")
        (directory / "processing.py").write_text("from .scaling import SCALE\nclass Processor: pass\n")
        return remote_code.get_class_from_dynamic_module("processing.Processor", str(directory))()

    first = load("first", 1)
    copy = load("copy", 1)
    other = load("other", 2)
    (tmp_path / "first/scaling.py").write_text("SCALE = 2\n")
    assert hash_processor(first) == hash_processor(copy) != hash_processor(other)
