"""The identity of weights that come from a peer (``model_share``), or from a trainer in the same process (``inproc``)."""

from types import SimpleNamespace

import pytest
import torch

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat import model_share
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.identity.weights import Origin
from tests.fakes.vllm_config import engine_config


class Model(torch.nn.Linear):
    def load_weights(self, weights):
        tensors = dict(weights)
        self.load_state_dict(tensors, strict=False)
        return set(tensors)


@pytest.fixture
def create_worker(tmp_path, monkeypatch):
    """Return a function that creates a worker, which copies the weights and attributes of ``peer`` as vLLM does."""
    (tmp_path / "config.json").write_text("{}")
    monkeypatch.setattr(model_share, "is_copied", lambda worker: worker.peer is not None)

    def create(peer=None):
        model = Model(2, 2)
        worker = SimpleNamespace(vllm_config=engine_config(model=str(tmp_path)), get_model=lambda: model, peer=peer, attrs={})
        worker.model_share_engine = SimpleNamespace(seed=SimpleNamespace(state=worker))
        worker.start_weight_update = lambda: None
        worker.finish_weight_update = lambda: None
        if peer is not None:
            model.load_state_dict(peer.get_model().state_dict())
            vars(model).update(peer.attrs)
        return worker

    return create


def update_bias(worker):
    worker.start_weight_update()
    worker.get_model().load_weights(iter([("bias", torch.ones(2))]))
    worker.finish_weight_update()


def test_partial_weight_update_gives_the_same_identity_with_the_inproc_and_nccl_backends(create_worker):
    identities = set()
    for backend in ("inproc", "nccl"):
        worker = create_worker()
        worker.vllm_config.weight_transfer_config = SimpleNamespace(backend=backend)
        watcher = WeightWatcher(worker, 0, "v1")
        update_bias(worker)
        identities.add(watcher.report.identity)
    assert [each.origin for each in identities] == [Origin.TENSORS]


def test_weights_copied_from_worker_to_worker_are_identified_as_the_same_weights(create_worker):
    worker = create_worker()
    source = WeightWatcher(worker, 0, "v1")
    update_bias(worker)
    assert source.report.identity.origin is Origin.TENSORS
    for _ in range(2):
        worker = create_worker(worker)
        copy = WeightWatcher(worker, 0)
        assert copy.report.identity == source.report.identity
        assert copy.revision == source.revision


@pytest.mark.parametrize("why", ["still starting", "differ from those", "another config.json"])
def test_weights_copied_from_another_engine_need_an_explicit_version_if_they_cannot_be_identified(create_worker, tmp_path, why):
    source = create_worker()
    if why != "still starting":
        WeightWatcher(source, 0, "v1")
    if why == "differ from those":
        source.get_model().bias.data.add_(1)
    if why == "another config.json":
        (tmp_path / "config.json").write_text('{"rope_theta": 5}')
    with pytest.raises(ConfigError, match=f"(?s)--load-format model_share.*{why}"):
        WeightWatcher(create_worker(source), 0)
    assert WeightWatcher(create_worker(source), 0, "v2").report.identity.salt == "version:v2"
