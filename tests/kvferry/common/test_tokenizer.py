"""Loading tokenizers, and prompts that are too long or empty."""

from __future__ import annotations

from pathlib import Path

import pytest
from tokenizers import Tokenizer, decoders, models

from kvferry.common.tokenizer import ModelText, load
from kvferry.errors import ContextLengthError, InvalidRequestError, ModelFilesError
from tests.fakes.tokenizer import tiny_tokenizer


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> ModelText:
    return load(tiny_tokenizer(tmp_path_factory.mktemp("tiny")))


def test_token_decoded_on_its_own_keeps_its_leading_space() -> None:
    """SentencePiece's decoder drops it where a text begins."""
    tokenizer = Tokenizer(models.WordLevel({"▁the": 0, "the": 1, "?": 2}, "?"))
    tokenizer.decoder = decoders.Metaspace()
    text = ModelText(tokenizer, None)
    assert [text.shown(token) for token in range(2)] == [(" the", b" the"), ("the", b"the")]


def test_prompts_round_trip_through_the_tokenizer(text: ModelText) -> None:
    ids = text.completion_prompt("Größe 你好", 1000)
    assert text.decode(ids) == "Größe 你好"
    assert max(ids) < text.tokens


def test_a_prompt_that_cannot_fit_is_refused_without_tokenising_it(text: ModelText, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text, "_fast", None)
    with pytest.raises(ContextLengthError, match="context length is 64 tokens") as caught:
        text.completion_prompt("x" * (8 << 20), 64)
    assert caught.value.field == "prompt"


def test_chat_that_the_template_rejects_is_an_invalid_request(text: ModelText) -> None:
    with pytest.raises(InvalidRequestError, match="refused by the template"):
        text.chat_prompt([{"role": "user", "content": "refuse me"}], 1000)


def test_chat_without_a_template_gets_an_error_that_suggests_the_completions_endpoint(tmp_path: Path) -> None:
    (tiny_tokenizer(tmp_path) / "chat_template.jinja").unlink()
    with pytest.raises(InvalidRequestError, match="/v1/completions"):
        load(tmp_path).chat_prompt([{"role": "user", "content": "hi"}], 1000)


def test_directory_without_a_tokenizer_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ModelFilesError, match="no model directory"):
        load(tmp_path / "missing")
    with pytest.raises(ModelFilesError, match="cannot be loaded"):
        load(tmp_path)


def test_unreadable_directory_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(_: Path) -> bool:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "is_dir", refused)
    with pytest.raises(ModelFilesError, match=r"cannot be read: .*Permission denied"):
        load(tmp_path)


@pytest.mark.parametrize("name", ["chat_template.jinja", "tokenizer.json"])
def test_a_byte_order_mark_does_not_change_prompts(name, text, tmp_path):
    path = tiny_tokenizer(tmp_path) / name
    path.write_text(path.read_text("utf-8"), "utf-8-sig")
    messages = [{"role": "user", "content": "hi"}]
    assert load(tmp_path).chat_prompt(messages, 1000) == text.chat_prompt(messages, 1000)
