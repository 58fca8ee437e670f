"""Makes Python flush its output by line, as on a terminal, which the ranks of `ssirun --checkpoint` cannot have.

Python imports this module at its start. It then gives way to the module of the same name that it hides, if any.
"""

import os
import sys

for stream in (sys.stdout, sys.stderr):
    # Output that the job redirects to a file would not be on a terminal either.
    if hasattr(stream, "reconfigure") and not stream.seekable():
        stream.reconfigure(line_buffering=True)

sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
this = sys.modules.pop(__name__)
try:
    import sitecustomize
except ImportError as error:
    if getattr(error, "name", __name__) != __name__:
        raise
finally:
    sys.modules.setdefault(__name__, this)
