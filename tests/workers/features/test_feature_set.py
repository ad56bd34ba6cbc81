"""Features start, or are reported as off, as their declarations say. pytest stands in for the engine."""

import pytest

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.workers.engine_check import Need
from kvferry.workers.features import journal
from kvferry.workers.features.declarations import (
    EngineAdapter,
    Feature,
    FeatureUnavailableError,
    Hooks,
    LateModule,
    Part,
    Patch,
    not_a_hook,
)
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.features.selection import select_features

FAILOVER = OptionalFeature.FAILOVER
MOVES = OptionalFeature.MOVES_WITH_KV
AUDITS = OptionalFeature.AUDITS
LOST = Need("pytest:lost", "to test")


class StepHooks(Hooks):
    def on_step(self):
        return "default"


class Named(StepHooks):
    def __init__(self, name):
        self._name = name

    def on_step(self):
        return self._name


@pytest.fixture(autouse=True)
def _start_a_new_engine(monkeypatch):
    monkeypatch.setattr(journal, "_journals", {})
    monkeypatch.setenv(journal._VARIABLE, "an-earlier-engine /proc/self/fd/0")


def build_part(name, **fields):
    return Part("scheduler", **{"start": lambda _: Named(name), **fields})


def build_adapter(core_needs=(), **failover):
    features = (
        Feature(FAILOVER, "", (build_part(FAILOVER, **failover),)),
        Feature(MOVES, "", (build_part(MOVES),), requires=(FAILOVER,)),
        Feature(AUDITS, "", (build_part(AUDITS), Part("worker", needs=(LOST,)))),
    )
    return EngineAdapter("pytest", "pytest", ("1.0",), (build_part("core", needs=core_needs),), features)


def start(adapter, setting=None):
    """Return the names of the parts whose hooks run, and the reports."""
    features = FeatureSet(adapter, setting)
    features.start("scheduler", None)
    return [handle() for handle in features.list_handlers(StepHooks.on_step)], journal.open_journal().list_off()


def decline(_):
    raise FeatureUnavailableError("pytest:lost is not on the stack")


@pytest.mark.parametrize(
    ("setting", "chosen"),
    [
        ("", {FAILOVER, MOVES, AUDITS}),
        (" ALL ", {FAILOVER, MOVES, AUDITS}),
        ("core", set()),
        ("all, -moves-with-kv", {FAILOVER, AUDITS}),
        ("-audits -failover", {MOVES}),
        ("core,+audits", {AUDITS}),
        ("core,moves_with_kv", {FAILOVER, MOVES}),
    ],
)
def test_setting_chooses_features(setting, chosen):
    assert select_features(build_adapter(), setting) == chosen


@pytest.mark.parametrize("setting", ["al", "all,-store", "-core", "-"])
def test_unknown_feature_is_refused_with_the_known_names(setting):
    with pytest.raises(ConfigError, match="failover, moves_with_kv, audits"):
        select_features(build_adapter(), setting)


def test_switching_a_feature_off_is_expected_and_extends_to_those_that_require_it(monkeypatch):
    monkeypatch.setenv("KVFERRY_FEATURES", "-failover")
    started, reports = start(build_adapter())
    assert started == ["core", AUDITS]
    assert [(each.feature, each.expected) for each in reports] == [(FAILOVER, True), (MOVES, True)]
    assert all("KVFERRY_FEATURES" in each.reason for each in reports)


@pytest.mark.parametrize(
    "part",
    [
        {"needs": (LOST,)},
        {"needs": (Need(LOST.name, "", since="1.0"),)},
        {"patches": (Patch(LOST.name, "", ""),)},
        {"start": decline},
    ],
)
def test_feature_that_does_not_fit_is_off_by_name(part):
    started, reports = start(build_adapter(**part))
    assert started == ["core", AUDITS]
    assert [each.feature for each in reports if LOST.name in each.reason and not each.expected] == [FAILOVER, MOVES]


def test_optional_names_and_those_of_later_releases_may_be_absent():
    probes = (Need(LOST.name, "", since="999.0"), Need(LOST.name, "", is_optional=True))
    assert start(build_adapter(probes, needs=probes)) == (["core", FAILOVER, MOVES, AUDITS], [])


def test_hooks_of_a_guard_stand_in_for_those_of_its_feature():
    adapter = build_adapter(guard=lambda *_: Named("stand-in"))
    assert start(adapter, "-failover")[0] == ["core", "stand-in", AUDITS]
    assert FeatureSet(adapter, "-failover").left_out == {FAILOVER, MOVES}


@pytest.mark.parametrize("base", [StepHooks, Named])
def test_misspelt_hook_is_refused_with_the_declared_names(base):
    with pytest.raises(TypeError, match=r"Misspelt\.on_stpe is not a hook of StepHooks, which has on_step\."):

        class Misspelt(base):
            def on_stpe(self):
                pass


def test_hook_that_a_feature_does_not_override_is_not_called():
    class Helper(StepHooks):
        @not_a_hook
        def count(self):
            return 7

    features = FeatureSet(build_adapter(start=lambda _: Helper()), "failover")
    features.start("scheduler", None)
    assert [handle() for handle in features.list_handlers(StepHooks.on_step)] == ["core"]
    assert features.get_hooks(Helper).count() == 7


def test_hook_can_be_a_method_of_another_object():
    hooks = StepHooks()
    hooks.on_step = Named("delegate").on_step
    assert start(build_adapter(start=lambda _: hooks), "failover")[0] == ["core", "delegate"]


def test_hooks_of_another_place_are_refused():
    class OtherHooks(Hooks):
        def on_step(self):
            pass

    with pytest.raises(TypeError, match=r"OtherHooks must derive .* StepHooks\.on_step"):
        start(build_adapter(start=lambda _: OtherHooks()))


def test_module_of_a_feature_is_imported_only_if_that_starts():
    module = LateModule("pytest.lost")
    assert start(build_adapter(start=module.start), "core")[0] == ["core"]
    assert start(build_adapter(start=module.start, needs=(LOST,)))[0] == ["core", AUDITS]
    with pytest.raises(ModuleNotFoundError):
        start(build_adapter(start=module.start))


def test_engine_that_lacks_a_name_of_the_core_is_refused():
    with pytest.raises(ConfigError, match=LOST.name):
        start(build_adapter((LOST,)))


@pytest.mark.parametrize(("setting", "part"), [("core", {}), ("all", {"needs": (LOST,)}), ("all", {"start": decline})])
def test_guard_runs_whatever_has_turned_its_feature_off(setting, part):
    def refuse(_, reason):
        raise ConfigError("it is unsafe", why=reason)

    start(build_adapter(guard=refuse))
    with pytest.raises(ConfigError, match="it is unsafe"):
        start(build_adapter(guard=refuse, **part), setting)
