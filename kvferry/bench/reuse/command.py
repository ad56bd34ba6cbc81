"""``kvferry bench reuse``: runs the benchmark for the selected engine."""

from __future__ import annotations

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.reuse import peer, report
from kvferry.bench.reuse.config import BenchReuseConfig, ReuseSetup
from kvferry.bench.reuse.replay import replay
from kvferry.bench.reuse.results import summarize
from kvferry.bench.reuse.setups import describe_setup, plan_memory, require_packages
from kvferry.bench.reuse.workload import draw_workload
from kvferry.bench.validation import require_at_least, require_values
from kvferry.common.charts import check_plot_file
from kvferry.config import Engine
from kvferry.errors import ConfigError, InternalError
from kvferry.launch.cluster import run_directory
from kvferry.launch.vllm_cluster import require_vllm
from kvferry.workers.models import resolve_model


def run(config: BenchReuseConfig) -> int:
    """Run the benchmark and return the exit status.

    Raises:
        ConfigError: An option is invalid or a package is missing.
        PeerUnavailableError: vLLM failed without a store or with kvferry's.
        InternalError: kvferry's prefix reuse changed the output tokens.
    """
    return _compare_stores(config) if config.engine is Engine.VLLM else peer.run(config)


def _compare_stores(config: BenchReuseConfig) -> int:
    require_values(against=config.against)
    require_at_least(2, turns=config.turns)
    workload = draw_workload(config)
    if not config.pressure and workload.num_tokens // config.oversubscription < workload.max_context:
        raise ConfigError(
            "the longest session does not fit into the engine's cache",
            why=f"it has {workload.max_context} tokens, and all sessions have {workload.num_tokens}",
            hint="Raise --sessions, or lower --oversubscription or --system-tokens.",
        )
    if config.plot:
        check_plot_file(config.plot)
    require_vllm("kvferry bench reuse --engine vllm")
    setups = tuple(dict.fromkeys((ReuseSetup.NONE, *config.against)))
    require_packages(setups)
    model_dir = resolve_model(config.model)
    memory = plan_memory(config, workload, model_dir)
    with run_directory(config.run_dir) as run_dir:
        measured, failures = run_interruptibly(replay(setups, workload, config, memory, run_dir, model_dir))
    summaries = summarize(workload, measured)
    descriptions = {setup.value: describe_setup(setup) for setup in setups}
    (report.print_json if config.json else report.show)(workload, memory, summaries, descriptions, failures)
    if config.plot:
        report.plot(config.plot, summaries)
    if any(each.num_different for each in summaries if ReuseSetup(each.setup).is_kvferry):
        raise InternalError(
            "kvferry's store changed the output tokens", hint="Rounding can cause this unless --dtype is float32."
        )
    return 0
