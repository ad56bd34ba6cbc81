"""The kvferry CLI, with a router that waits for a prompt's tokens however busy the machine is.

A router normally places a request without them after a quarter of a second, so a test could not assert where it goes.
"""

import sys
from unittest import mock

from kvferry import cli

MODULE = "tests.support.patient_router"

if __name__ == "__main__":
    with mock.patch("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30):
        sys.exit(cli.main())
