"""Rank numbering, and the requests between engines of different parallel sizes."""

from collections import defaultdict
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from kvferry.errors import InvalidRequestError, LayoutMismatchError
from kvferry.layout import DType, Layout
from kvferry.router.backends.vllm.overlap import Overlap
from kvferry.workers.handoff.routes import Routes, plan_routes
from kvferry.workers.vllm.messages.params import Source, build_response_params, source_of
from kvferry.workers.vllm.settings import settings_of
from kvferry.workers.vllm.topology import read_topology

SOURCE = Source("engine", ("a:1", "a:1", "b:1", "b:1"), "name", pp_size=2, dp_rank=0)


def make_layout(num_heads, rank, size):
    return Layout(
        1, 2, max(1, num_heads // size), 8, DType.UINT8, 4, tp_rank=rank, tp_size=size, head_copies=max(1, size // num_heads)
    )


@pytest.mark.parametrize("num_heads", [1, 2, 8])
def test_decode_ranks_fetch_each_head_once_and_contact_every_prefill_rank_so_that_it_frees_its_blocks(num_heads):
    for ours, theirs, our_stages, their_stages in product((1, 2, 4, 8), (1, 2, 4, 8), (1, 2), (1, 3)):
        readers = defaultdict(list)
        for stage, rank in product(range(our_stages), range(ours)):
            layout = make_layout(num_heads, rank, ours)
            routes = plan_routes(Routes(layout.total_heads, theirs, ours), rank, stage, our_stages, their_stages)
            senders = [divmod(route.rank, theirs) for route in routes if not route.is_redundant]
            heads = [
                (pp, head)
                for pp, tp in senders
                for head in make_layout(num_heads, tp, theirs).held_heads
                if head in layout.held_heads
            ]
            assert sorted(heads) == list(product(range(their_stages), layout.held_heads))
            assert ours != theirs or {tp for _, tp in senders} == {rank}, "version 0.1 pairs equal ranks"
            for route in routes:
                readers[route.rank].append((route.reader, route.num_readers))
        assert len(readers) == theirs * their_stages
        assert all(calls == [(index, len(calls)) for index in range(len(calls))] for calls in readers.values())


def test_error_for_a_head_count_that_cannot_be_sharded_names_the_flag_to_change():
    with pytest.raises(LayoutMismatchError, match="--tensor-parallel-size"):
        plan_routes(Routes(2, 3, 1), 0, 0, 1, 1)


def test_transfer_params_carry_pipeline_size_and_data_parallel_rank():
    assert source_of(build_response_params(SOURCE, [])) == SOURCE


@pytest.mark.parametrize("wrong", [{"tp_size": 3}, {"tp_size": -2}, {"remote_dp_rank": -1}, {"remote_dp_rank": "0"}])
def test_transfer_params_with_an_invalid_tp_size_or_dp_rank_are_rejected(wrong):
    with pytest.raises(InvalidRequestError, match=next(iter(wrong))):
        source_of(build_response_params(SOURCE, []) | wrong)


def test_router_predicts_kv_transfer_params_of_a_pipeline_parallel_prefill_but_not_a_data_parallel_one():
    overlap = Overlap()
    for _ in range(5):
        overlap.note_response("dp", build_response_params(SOURCE, []))
        overlap.note_response("pp", build_response_params(replace(SOURCE, dp_rank=None), []))
    assert overlap.predict_params("dp", "name") is None
    assert source_of(overlap.predict_params("pp", "name")).pp_size == 2


@pytest.mark.parametrize(("is_external", "dp_rank", "local_rank"), [(False, 5, 3), (True, None, 1)])
def test_dense_data_parallel_engine_on_a_second_node_finds_its_local_rank(is_external, dp_rank, local_rank):
    parallel = SimpleNamespace(
        tensor_parallel_size=2,
        pipeline_parallel_size=1,
        data_parallel_size=1,
        data_parallel_index=5,
        data_parallel_rank_local=1,
        data_parallel_size_local=1,
        data_parallel_external_lb=is_external,
        nnodes_within_dp=1,
        prefill_context_parallel_size=1,
        decode_context_parallel_size=1,
    )
    engine = SimpleNamespace(parallel_config=parallel, kv_transfer_config=SimpleNamespace(engine_id="id_dp5"))
    topology = replace(read_topology(engine), tp_rank=1)
    assert (topology.dp_rank, topology.get_local_rank(has_own_sidecar=False)) == (dp_rank, local_rank)
    settings = settings_of({"socket_dir": "/run/{dp_rank}"})
    assert topology.get_local_rank(has_own_sidecar=settings.has_daemon_per_engine) == 1
    assert settings.of_rank(topology.server_rank, topology.dp_index).socket_dir.name == "5"
