import sys

from tests.sim.rails.launcher import launch

sys.exit(launch(sys.argv[1:]).returncode)
