"""Runs a script in processes whose devices give them other numbers than the coordinator does.

A TPU slice may do so. Start it as ``jdml launch -n 2 -- -m tests.support.renumbered SCRIPT …``.
The process with the id ``k``, whose lines begin with ``[k]``, has the number ``k + 1``; the last
one has 0.
"""

from unittest import mock

from jax._src import xla_bridge

from jdml._internals.processes import connection
from jdml.runtime import launcher, numbering

RENUMBERED = ["-m", "tests.support.renumbered"]


def renumber():
    make_client = xla_bridge.make_cpu_client

    def make_renumbered_client(*arguments):
        state = connection()
        with mock.patch.object(state, "process_id", (state.process_id + 1) % state.num_processes):
            return make_client(*arguments)

    xla_bridge.make_cpu_client = make_renumbered_client
    numbering.may_use_tpus = lambda platforms: True


if __name__ == "__main__":
    renumber()
    launcher.child()
