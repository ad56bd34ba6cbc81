"""Runs the audit over the stand-in driver, whose events complete only when they are awaited."""

from torch.utils._python_dispatch import TorchDispatchMode

from tests.system.cuda.conftest import count


def count_waits():
    return count("cudaStreamSynchronize") + count("cudaEventSynchronize")


def complete_downloads(engine):
    """Let the device catch up between two steps."""
    for running in engine.rank.tasks.values():
        for result in running.job._results:
            result.download.wait()


class KernelObserver(TorchDispatchMode):
    """Calls ``observe`` after each operator that computes. In inference mode, composite ones such as ``reshape`` arrive whole."""

    def __torch_dispatch__(self, operator, _, args=(), kwargs=None):
        kwargs = kwargs or {}
        with self:
            result = operator.decompose(*args, **kwargs)
        if result is NotImplemented:
            result = operator(*args, **kwargs)
            if not operator.is_view:
                self.observe(operator, args, kwargs, result)
        return result
