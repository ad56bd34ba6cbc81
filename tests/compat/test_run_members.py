"""Released callers assign the callbacks and counters of a ``Run``, which now belong to its parts."""

import math
from unittest import mock

from kvferry.router.request.dispatch import Run
from kvferry.router.request.lifecycle import Rules


def test_assigned_callbacks_and_counters_take_effect():
    run = Run("id", mock.Mock(), mock.Mock(), Rules(needs_decode=True, streams=True, deadline=math.inf), 0.0)
    run.recall()
    assert run.client_read_at() == -math.inf

    recall = mock.Mock()
    run.recall = recall
    run.client_read_at = lambda: 7.0
    run.cached_tokens = 16

    run.progress.recall()
    recall.assert_called_once_with()
    assert run.progress.get_read_at() == 7.0
    assert run.summarize()["cached_tokens"] == 16
