"""Finds out whether a failed step of a request is the fault of an instance or of a stall in the router itself."""

from __future__ import annotations

from kvferry.errors import KvferryError
from kvferry.router.fleet.blame import LagError, Scope, find_scope, may_be_lag
from kvferry.router.request.backend import Attempt
from kvferry.router.request.steps import Part


async def diagnose_step(attempt: Attempt, part: Part, error: KvferryError, *, has_router_stalled: bool) -> KvferryError:
    """Check the instances of a failed attempt, and return the failure as an error whose type says whose fault it is."""
    error = await attempt.diagnose(part, error)
    # A stall of the router, such as CPU throttling, can make a healthy instance seem to fail. Blame the router for such an error,
    # unless a failed health check has confirmed that the instance is down.
    is_down = find_scope(error) is Scope.INSTANCE
    if is_down or not (has_router_stalled and may_be_lag(error)):
        return error
    hint = "Check the router's CPU limit and the load on its host."
    return LagError(f"the router stalled during {part.value}", where=error.where, why=error.why or error.what, hint=hint)
