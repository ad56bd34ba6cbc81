from functools import partial
from itertools import permutations

import pytest

from kvferry.workers.sglang.compat.subscriptions import ORDER, Subscriber, subscribe


def sign(subscriber, proceed, *arguments, **options):
    return [subscriber, *proceed(*arguments, **options)]


@pytest.mark.parametrize("patches_class", [False, True])
@pytest.mark.parametrize("num_subscribers", [1, 2, 3, 4])
def test_handlers_run_in_the_declared_order_within_one_wrapper(patches_class, num_subscribers):
    order = ORDER["process_input_requests"]
    for subscribers in permutations(order, num_subscribers):

        class Scheduler:
            def process_input_requests(self, inputs):
                return inputs

        scheduler = Scheduler()
        target = Scheduler if patches_class else scheduler
        original = target.process_input_requests
        for each in subscribers:
            subscribe(target, "process_input_requests", each, partial(sign, each))
        assert scheduler.process_input_requests(inputs=["input"]) == [*sorted(subscribers, key=order.index), "input"]
        assert target.process_input_requests.__wrapped__ == original


def test_subscriber_without_a_declared_place_is_refused():
    with pytest.raises(LookupError, match=r"RENDERING has no declared place .* release"):
        subscribe(object(), "release", Subscriber.RENDERING, print)
