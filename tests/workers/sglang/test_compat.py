"""The adapter's source agrees with its declarations."""

import ast
from collections import Counter

import pytest

from kvferry.workers.sglang.compat.subscriptions import ORDER
from kvferry.workers.sglang.features import ADAPTER
from tests.sglang.support.names import PACKAGE, list_uses, read_sources
from tests.support.engine_names.uses import find_undeclared

# The attributes of other packages' objects, which the search takes for SGLang's.
FOREIGN = {
    "torch and numpy": "clone cpu data data_ptr detach device is_contiguous long nbytes numel numpy reshape shape to tobytes "
    "modules parameters type unflatten untyped_storage view wait_stream any is_cuda isnan",
    "transformers": "architectures get_vocab",
    # The last is an entry of the application's state, whose absence the server reports when it starts.
    "starlette": "body headers scope openai_serving_responses",
    "zmq": "sockets",
    "kvferry": "_client abandon abort block_tokens blocks close digest done finish first_head future id is_arrival is_done "
    "interrupt is_draft is_replicated job layer load_events metadata needs_recompute note_kv note_report num_tokens "
    "obstacle open_weights order origin poll pool read reading set_exception states tensors tp_sizes discard_pages wait "
    "start_due is_whole_target",
    # Each model has its own class, and SGLang's loader calls this method of it.
    "the model": "load_weights",
}
# The features whose names the files with each prefix may use. The other files belong to the core.
OWNERS = {
    ("audit/", "compat/audit"): ["audits"],
    ("compat/admission",): ["failover", "move_admission"],
    ("compat/cache_feed",): ["cache_feed"],
    ("compat/chat_streams",): ["text_failover"],
    ("compat/early_sends",): ["early_sends"],
    ("compat/moves", "handoff/moves", "resume/offers"): ["failover", "moves_with_kv"],
    ("compat/nans", "compat/plain_buffers"): ["nan_recovery"],
    ("compat/pause",): ["pauses"],
    ("compat/target_updates",): ["wanted_weights"],
    ("compat/prefetch_queue",): ["prefetch_queue"],
    ("compat/rendering",): ["rendering"],
    ("compat/reports", "compat/resume", "resume/"): ["failover"],
    ("compat/shutdown",): ["moves_at_shutdown"],
    ("request/prompt_totals",): ["hit_counts"],
    ("request/versions",): ["weight_status"],
    ("compat/weight_copies",): ["weight_copies"],
    ("compat/withdrawal",): ["withdrawal"],
    ("compat/transfer_errors",): ["handoff_errors"],
    ("compat/disaggregation", "handoff/rank"): ["idle_waits"],
    ("compat/hooks", "startup/"): [feature.name for feature in ADAPTER.features],
}


@pytest.fixture(scope="module")
def sources():
    return read_sources()


def test_sglang_is_imported_only_in_the_compat_package(sources):
    importers = set()
    for path, tree in sources.trees.items():
        if any(isinstance(node, ast.ImportFrom) and node.module.startswith("sglang") for node in ast.walk(tree)):
            importers.add(path.parent.name)
    assert importers == {"compat"}


def test_each_file_uses_only_the_names_that_the_core_and_its_own_features_declare(sources):
    uses = list_uses(sources)
    foreign = " ".join(FOREIGN.values()).split()
    undeclared = []
    for path in sources.trees:
        name = str(path.relative_to(PACKAGE))
        features = next((owners for prefixes, owners in OWNERS.items() if name.startswith(prefixes)), [])
        undeclared += find_undeclared(ADAPTER, [use for use in uses if use.path == path], foreign, features)
    assert not undeclared, "\n".join(undeclared)


def test_each_method_is_wrapped_once(sources):
    wrapped = Counter(use.name for use in sources.list_uses() if use.is_patch)
    wrapped.update(ORDER.keys())
    # The scheduler and its decode queue each have a method of this name.
    assert {name: count for name, count in wrapped.items() if count > 1} == {"request_lists": 2}
