"""Islands: independent jobs, which may come and go, train one model through a folder or a bucket.

To read the code, begin with ``job`` (the store's objects), ``member`` (the protocol) and ``pace``
(when to send and to wait). They need no devices; ``training`` connects them to a run.
"""

from jdml.islands.export import with_weights as with_weights
from jdml.islands.island import Island as Island
from jdml.islands.job import Job as Job
from jdml.islands.rules import Rule as Rule
from jdml.islands.rules import dense as dense
from jdml.islands.rules import sparse as sparse
from jdml.islands.training import run as run
from jdml.train import RunResult as RunResult
