"""Renames each declared name in turn. A pair must then refuse to start by that name, or serve right tokens without the feature.

The simulation has no API server, launcher or worker of vLLM's. For their names, ``tests/vllm/compat`` checks the verdict.
"""

from collections import Counter
from dataclasses import replace
from unittest import mock

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.workers.features import feature_set
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.features import ADAPTER
from tests.sim.vllm.scenarios import SCENARIOS
from tests.sim.vllm.world import World
from tests.support.engine_names.losses import list_cases, rename_name
from tests.workers.vllm.engine_uses import read_sources

_SIMULATED = (Place.CONNECTOR, Place.SCHEDULER, Place.WORKER)
_NO_STORE_HIT = "the hit in the store is 0 instead of 32"


def search(stride):
    """Lose every ``stride``-th name, and return the number of wrong outcomes."""
    sources = read_sources()
    uses = sources.list_uses()
    declared = list_cases(ADAPTER)
    outcomes = Counter()
    cases = {case.need.name: case for case in reversed(declared) if case.place in _SIMULATED}
    for case in list(cases.values())[::stride]:
        # The source does not show which class a use belongs to. If several have the identifier, only the check misses it.
        is_ambiguous = any(other.identifiers & case.identifiers and other.names != case.names for other in declared)
        is_ambiguous |= "data" in case.identifiers  # Tensors have it too.
        with rename_name(case, sources, () if is_ambiguous else uses):
            outcome, problem = _run(case)
        outcomes["wrong" if problem else outcome] += 1
        if problem:
            print(f"without {case.need.name}: {problem}", flush=True)
    print("lost names:", ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items())))
    return outcomes["wrong"]


def _run(case):
    """Return the outcome, and what is wrong with it."""
    plan, script = SCENARIOS["core_hands_off_and_stores"]
    with mock.patch.object(feature_set, "report_off") as report_off:
        try:
            feature_set.check_core(ADAPTER, Place.CONNECTOR)  # The import of the connector does this.
            violations = World(replace(plan, features="all")).run(script).violations
        except ConfigError as error:
            return "refused", "" if case.names[0] in str(error) else str(error)
        except (AttributeError, ImportError) as error:
            return "crashed", repr(error)
    if any(call.args[0] == OptionalFeature.NAN_RECOVERY for call in report_off.call_args_list):
        violations = [each for each in violations if each != _NO_STORE_HIT]  # KV that is not checked stays out of the store.
    if violations or case.need.is_optional:
        return "harmless", "; ".join(violations)
    is_reported = any(call.args[0] == case.feature and case.names[0] in call.args[1] for call in report_off.call_args_list)
    return "reported off", "" if is_reported else "no report names it"
