"""KV-cache transfer for prefill/decode disaggregation.

The top-level modules define the types, errors and configuration that the subpackages share. They import no subpackage.
"""

import sys

from kvferry.aliases import MOVED_MODULES, MOVED_NAMES, RENAMED_MEMBERS, AliasFinder

__all__ = ["__version__"]

__version__ = "0.2.0.dev0"

# The hook goes first. Otherwise the path finder would load a second copy of a moved package's submodules under their old names.
sys.meta_path.insert(0, AliasFinder(MOVED_MODULES, MOVED_NAMES, RENAMED_MEMBERS))
