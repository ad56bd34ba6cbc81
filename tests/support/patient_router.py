"""The kvferry CLI, with a router whose placement does not depend on how busy the machine is.

A test could not otherwise assert where a request goes. A router normally places a request without its tokens after a quarter of
a second, and leaves a short cached prefix behind if its instance was slow, as any is that other processes keep from running.
"""

import math
import sys
from unittest import mock

from kvferry import cli

MODULE = "tests.support.patient_router"

if __name__ == "__main__":
    with (
        mock.patch("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30),
        mock.patch("kvferry.router.estimates.slowdown._MIN_ERROR", math.inf),
    ):
        sys.exit(cli.main())
