"""The state of ``--verify-fleets``, which runs ``kvferry verify`` on the real engines' fleets instead of their tests.

One test of each healthy fleet has the marker ``healthy_fleet``. Only those run then, and each ends where its fixture calls
``tests.fakes.verify.verify_fleet``. This is a run of its own, because the tests count requests and cache hits from zero.
The hooks are in ``healthy_fleets_plugin``, because the rigs also run in SGLang's environment, which has no pytest.
"""

IS_ON = False


class FleetVerifiedError(Exception):
    """Ends a test, which passes."""
