"""An SGLang rank on the stand-in driver. The pools and the code that calls the sender are SGLang's, but no event loop runs."""

import contextlib
import itertools
from array import array
from types import SimpleNamespace
from unittest import mock

import torch
from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.disaggregation.prefill import SchedulerDisaggregationPrefillMixin

from kvferry.workers.device.adapters import open_device
from kvferry.workers.sglang.handoff.decode import DecodeManager
from kvferry.workers.sglang.handoff.pairing import Position
from kvferry.workers.sglang.handoff.prefill import PrefillManager
from kvferry.workers.sglang.handoff.writer import PageWriter
from tests.sglang.cache import state_handoffs, state_pools
from tests.system.cuda.conftest import GPU
from tests.system.cuda.kernels import busy_gpu, queue, view_on_host

PAGE_SIZE = 16


def build_pools(model):
    """Return the pools of one of ``state_pools.MODELS`` in device memory."""
    with mock.patch.dict(state_pools._COMMON, device=GPU.type), mock.patch.dict(state_pools._PAGED, device=GPU.type):
        return state_handoffs.Rank(0, 1, **state_pools.MODELS[model][1](1, False))


class Scheduler(SchedulerDisaggregationPrefillMixin):
    """The overlap scheduler of a model with recurrent states, and its one request, which has ``pages`` and ``state_slot``."""

    device_module = torch.cuda
    enable_staging = False
    kv_checksum_computer = disaggregation_mode = transfer_backend = None
    disagg_prefill_early_sent_rids = ()
    state_transfer_payloads = DecodePreallocQueue.state_transfer_payloads

    def __init__(self, client, pages, state_slot, *, prefills):
        self.scheduler = self  # This is also its own bootstrap or preallocation queue.
        self.disagg_prefill_bootstrap_queue = self
        self.pages = pages
        self.state_slot = state_slot
        self.pools = build_pools("gated delta net")
        self.token_to_kv_pool = self.pools.pool
        self.forward_stream = torch.cuda.Stream()
        self.schedule_stream = torch.cuda.Stream()
        self.metadata = torch.zeros(1, dtype=torch.int64)
        self.disagg_metadata_buffers = SimpleNamespace(set_buf=lambda request: self.metadata.fill_(request.output_ids[0]))
        self.tree_cache = SimpleNamespace(supports_prefix_sharing=lambda: False)
        slots = torch.tensor(pages)[:, None] * PAGE_SIZE + torch.arange(PAGE_SIZE)
        self.req_to_token_pool = SimpleNamespace(
            req_to_token=slots.view(1, -1).to(GPU),
            req_index_to_mamba_index_mapping=torch.tensor([state_slot]).to(GPU),
            state_sub_pool=None,
        )
        self.token_to_kv_pool_allocator = SimpleNamespace(
            page_size=PAGE_SIZE,
            storage=mock.Mock(retained_window_lengths=dict),
            translate_kv_indices_for_transfer=lambda indices: indices,
            state_ids=lambda _: SimpleNamespace(ids=lambda indices: indices),
        )
        self.request = _build_request(slots.numel())
        self.kv_manager = self._build_manager(PrefillManager if prefills else DecodeManager, client)
        torch.cuda.synchronize()

    @contextlib.contextmanager
    def step(self):
        """Run scheduler code that must not wait for its stream, which SGLang has queued behind a forward pass."""
        with torch.cuda.stream(self.schedule_stream), busy_gpu():
            yield

    def list_items(self):
        """Return a list for each of the request's pages and then for its state, with its memory in each buffer."""
        kv, states = self.pools.registered
        pages = [[view_on_host(buffer.items)[page] for buffer in kv.buffers] for page in self.pages]
        return [*pages, [view_on_host(buffer.items)[self.state_slot] for buffer in states.buffers]]

    def compute(self, stream, part):
        """Queue a kernel that fills a slice of :meth:`list_items`."""
        with torch.cuda.stream(stream):
            for item in itertools.chain.from_iterable(self.list_items()[part]):
                queue(item.random_)

    def _storage(self):
        return self.token_to_kv_pool_allocator.storage

    def _build_manager(self, kind, client):
        manager = object.__new__(kind)
        manager.position = Position(0, 0, 0)
        manager.sizes = Position(1, 1, 1)
        manager.spec = SimpleNamespace(block_tokens=PAGE_SIZE)
        manager.identity = SimpleNamespace(weight_version="1")
        manager.kv_args = self.pools.args
        manager.kv_args.aux_data_ptrs = [self.metadata.data_ptr()]
        manager.kv_args.aux_item_lens = [self.metadata.nbytes]
        manager.cache = client.register(self.pools.groups.groups, staging_bytes="16MiB")
        manager.writer = PageWriter(open_device(self.req_to_token_pool.req_to_token))
        manager.timeout = 60
        manager.numbers = itertools.count()
        manager.watch = lambda job: job
        manager.prefill_info_table = {}
        manager._groups = self.pools.groups
        manager._num_shards = self.pools.num_shards
        return manager


def _build_request(num_tokens):
    return SimpleNamespace(
        rid="r",
        bootstrap_room=1,
        bootstrap_host="prefill",
        origin_input_ids=array("q", range(num_tokens)),
        output_ids=array("q", [7]),
        extend_end=num_tokens,
        kv=SimpleNamespace(req_pool_idx=0),
        **dict.fromkeys(("start_send_idx", "host_hit_length", "disagg_decode_prefix_len"), 0),
        **dict.fromkeys(("pending_bootstrap", "pp_linker_verdict_pending", "kvferry_adapter", "multimodal_inputs")),
    )
