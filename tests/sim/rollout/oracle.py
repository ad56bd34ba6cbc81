"""One engine that was never disturbed. It uses no code of the product.

The engine has the settings of an instance on which the request has started. Its weights may change only where an instance was
updated while it ran the request. It may compute the KV again, as after a preemption, only if the request has lost its instance
or was preempted. The response must name exactly the weights that the engine has used.
"""

from __future__ import annotations

from itertools import product

from tests.sim.rollout import model


def find_deviation(request, answer, starts, updates, *, may_recompute):
    """Return how ``answer`` differs from all that such an engine can give, or None. An incomplete one must be a prefix.

    Args:
        starts: The settings with which an instance has generated the request's first token.
        updates: The sample, the output position, and the old and new weights of each update during the request.
    """
    deviations = [_compare(request, answer, settings, updates, may_recompute) for settings in starts]
    return None if None in deviations else next(iter(deviations), "wrong tokens: no engine has started this answer")


def _compare(request, answer, settings, updates, may_recompute):
    prompt = model.render(request.text, settings.template)
    length = min(request.max_tokens or settings.max_new_tokens, settings.context - len(prompt))
    used_by_sample = []
    for sample in range(request.num_samples):
        deviation, used = _follow(request, answer, sample, length, settings, updates, may_recompute)
        if deviation:
            return deviation
        used_by_sample.append(used)
    if not answer.is_complete:
        return None
    usage = len(prompt), length * request.num_samples
    if answer.usage != usage:
        return f"wrong usage: {answer.usage} instead of {usage}"
    return _compare_names(answer.weights, [set().union(*each) for each in product(*used_by_sample)])


def _compare_names(names, possible):
    """Check the names in a response against each set of weights that can have produced its tokens."""
    if names is None:
        return None
    named = {each.removeprefix("checkpoint:") for each in names}
    if any(used == named or ("unknown" in named and used >= named - {"unknown"}) for used in possible):
        return None
    return f"wrong weights: the response names {names}, but has come from {sorted(possible[0])}"


def _follow(request, answer, sample, length, settings, updates, may_recompute):
    """Generate one sample along every permitted course, and drop the courses that the answer rules out.

    Return the deviation or None, and the set of weights of each remaining course.
    """
    adapter = settings.adapter if request.uses_adapter else ""
    temperature = request.temperature or settings.temperature
    courses = {(model.render(request.text, settings.template), model.compute_kv(settings.weights, adapter), frozenset())}
    received = answer.deltas[sample][::-1]
    for position in range(length):
        changes = [(old, new) for *place, old, new in updates if place == [sample, position]]
        deltas = {}
        for tokens, earlier_kv, earlier_used in courses:
            for kv in _list_next_kv(earlier_kv, len(tokens), changes, may_recompute):
                token = model.sample_token(tokens, kv, request.image, temperature, sample)
                used = earlier_used.union(weights for _, weights, _ in kv)
                deltas[(*tokens, token), kv, used] = model.parse(token, settings.has_parser, request.includes_reasoning)
        is_visible = any(deltas.values())
        if is_visible and not received:
            return f"cut answer: sample {sample} has {position} of {length} tokens" if answer.is_complete else None, ()
        actual = received.pop() if is_visible else {}
        courses = {course for course, delta in deltas.items() if delta == actual}
        if not courses:
            return f"wrong tokens: sample {sample} has {actual} at position {position}", ()
    return f"wrong tokens: sample {sample} has more than {length}" if received else None, {used for *_, used in courses}


def _list_next_kv(kv, position, changes, may_recompute):
    _, weights, adapter = kv[-1]
    for each in (weights, *(new for old, new in changes if old == weights)):
        yield model.extend_kv(kv, position, each, adapter)
        if may_recompute:
            yield model.compute_kv(each, adapter)
