"""Import `bench` without leaving the checkout on the path, where it would shadow an installed zmqraft."""

import sys
from pathlib import Path
from unittest.mock import patch

with patch.object(sys, "path", [str(Path(__file__).parents[3])]):
    import bench  # noqa: F401
