"""Destination tensors that share memory: tied weights, views of a fused weight, and one buffer used for several layers."""

import numpy as np
import pytest
import torch

from kvferry import errors
from tests.workers.conftest import random_kv

# Each function cuts the tensors "a" and "b" from a flat buffer of 24 floats.
OVERLAPPING = {
    "tied": lambda flat: (flat, flat.detach()),
    "transposed": lambda flat: (flat.view(4, 6), flat.view(4, 6).T),
    "part of a fused weight": lambda flat: (flat.view(4, 6), flat.view(4, 6)[:, 2:4]),
    "one common element": lambda flat: (flat[:12], flat[11:]),
    "other dtype": lambda flat: (flat, flat.view(torch.bfloat16)[1:4]),
    "reversed numpy view": lambda flat: (flat[:4], flat.numpy()[::-1]),
    "sliding windows": lambda flat: (flat[:20].unfold(0, 4, 2), flat[20:]),
}
DISJOINT = {
    "adjacent": lambda flat: (flat[:12], flat[12:]),
    "interleaved": lambda flat: (flat[::2], flat[1::2]),
    "columns": lambda flat: (flat.view(4, 6)[:, :2], flat.view(4, 6)[:, 2:]),
}


def make_state(cut, start):
    return dict(zip("ab", cut(torch.arange(start, start + 24.0) / 7), strict=True)) | {"other": torch.tensor(start)}


def untie(state):
    return {name: tensor.copy() if isinstance(tensor, np.ndarray) else tensor.clone() for name, tensor in state.items()}


def assert_equal(state, expected):
    torch.testing.assert_close(untie(state), untie(expected), rtol=0, atol=0)


def test_tensors_that_share_memory_accept_only_weights_that_are_equal_where_they_overlap(connect):
    client = connect(None)
    for case, cut in OVERLAPPING.items():
        state = make_state(cut, 0)
        conflicting = untie(make_state(cut, 100))
        client.weight_version = "before"
        conflicting["a"] += torch.rand(conflicting["a"].shape) + 1
        with pytest.raises(errors.LayoutMismatchError, match="shares memory with") as caught:
            client.fetch_weights(client.publish_weights("untied", conflicting), state)
        assert (caught.value.field in "ab", client.weight_version) == (True, "before"), case
        assert_equal(state, make_state(cut, 0))
        for published in make_state(cut, 100), untie(make_state(cut, 200)):
            client.fetch_weights(client.publish_weights("tied", published), state)
            assert_equal(state, published)


def test_different_weights_can_be_fetched_into_non_overlapping_views_of_one_buffer(connect):
    client = connect(None)
    for cut in DISJOINT.values():
        state = make_state(cut, 0)
        published = make_state(cut, 100) | {"b": make_state(cut, 200)["b"]}
        client.fetch_weights(client.publish_weights("v1", published), state)
        assert_equal(state, published)


def make_model(kind):
    model = torch.nn.ModuleDict({"embed_tokens": torch.nn.Embedding(8, 4), "lm_head": torch.nn.Linear(4, 8, bias=False)})
    model.config = type("Config", (), {"tie_word_embeddings": kind in ("headless", "untied by the engine")})
    if kind == "shared parameter":
        model.lm_head.weight = model.embed_tokens.weight
    elif kind == "shared module":
        model.lm_head = model.embed_tokens
    elif kind in ("headless", "pooling"):
        del model.lm_head
    return model


def test_weights_with_a_separate_lm_head_are_refused_for_a_model_with_tied_embeddings(connect):
    client = connect(None)
    embedding = torch.rand(8, 4)
    tied = [make_model(kind) for kind in ("shared parameter", "shared module", "headless")]
    with client.open_weights(client.publish_weights("v1", {"wte": embedding, "text.lm_head.weight": -embedding})) as weights:
        for model in tied:
            with pytest.raises(errors.LayoutMismatchError, match=r"input embeddings as text\.lm_head\.weight"):
                weights.check_tying(model)
        for kind in "untied", "untied by the engine", "pooling":
            weights.check_tying(make_model(kind))
    for head in {}, {"lm_head.weight": embedding}, {"lm_head.weight": embedding.clone()}:
        with client.open_weights(client.publish_weights("v2", {"wte": embedding} | head)) as weights:
            for model in tied:
                weights.check_tying(model)


def test_store_read_refuses_one_buffer_for_different_layers(connect):
    client = connect()
    kv = random_kv(4)
    buffer = np.zeros_like(random_kv(4)[0])
    client.put(range(4), kv)
    for out in [buffer] * 3, [(each[0], each[0]) for each in (buffer, buffer.copy(), buffer.copy())]:
        with pytest.raises(errors.LayoutMismatchError, match="several layers"):
            client.get_into(range(4), out)
    assert not buffer.any()
    client.put(range(4, 8), [kv[0]] * 3)  # as from a model whose layers share their KV
    assert client.get_into(range(4, 8), [buffer] * 3) == 4
    assert np.array_equal(buffer, kv[0])


def test_handoff_refuses_one_buffer_for_different_layers(connect):
    kv = random_kv(2, 4)
    buffer = np.zeros_like(random_kv(2, 4)[0])
    kv[:, :, 1] = kv[0, :, 1]
    sender = connect().register(kv)
    receiver = connect().register([buffer] * 3)
    sender.send("different", 1).write([0])
    with pytest.raises(errors.LayoutMismatchError, match="several layers"):
        receiver.receive("different", [0], sender.address).result()
    assert not buffer.any()
    sender.send("shared", 1).write([1])
    receiver.receive("shared", [1], sender.address).result()
    assert np.array_equal(buffer[:, 1], kv[0, :, 1])
