"""Asynchronous training with a parameter server.

A :class:`Server` holds the parameters. Each worker pulls them, computes an update, and pushes it as
soon as it is done. A :class:`Rule` combines a *pace*, which decides when a worker may read, and an
*apply*, which decides how an update changes the parameters. All combinations work, in threads
(:func:`run_threads`), in processes (:func:`run_ray`) and in virtual time (:func:`simulate`).

The server's *version* counts changes of the parameters. A worker's *clock* counts its pushes, and
its *incarnation* number counts its restarts. A *member* is a registered worker. One that makes no
call within its *lease* is *evicted*, so that the others no longer wait for it.

Some rules::

    Rule(synchronous(), average())                 # synchronous SGD
    Rule(stale_synchronous(4), add(1 / 8))         # at most 4 updates ahead of the slowest
    Rule(asynchronous(), dc_asgd(0.1))             # delay-compensated
    Rule(asynchronous(), delayed_nesterov(0.7, 0.9, buffer_size=8))
    Rule(asynchronous(), elastic_center(0.9 / 8))  # EASGD
    Rule(backup(2), average())                     # ignores the last two workers of a round
    async_admm(num_reports=4, max_age=3)           # partial barrier, bounded delay
"""

# The package has four parts:
# - server.py has one interface for all backends. It uses membership.py and members.py (the workers
#   and the numbers of their pushes), payload.py (encoding) and sharded.py (several servers as one).
#   terms.py checks that workers and rule match.
# - rules/: the paces and the applies.
# - workers/: the algorithm of a worker, as a generator of requests, for any loss and any Optax
#   optimizer.
# - The backends answer these requests. threads/ has a thread and a device for each worker, and
#   Hogwild, which needs no server. ray_backend/ has processes on one or several machines, and
#   restarts failed ones. virtual/ simulates computing times and a network. runner.py runs a worker
#   in real time, failures.py handles failures, and run_state.py collects checkpoints' states.
# ../arrivals.py has models of computing times, which synchronous methods also use.

from jdml.communicate.arrivals import Arrivals, by_worker, constant, heavy_tailed, log_normal
from jdml.communicate.pace.errors import Closed, Evicted, NotFinite, PaceError, StaleTimeout
from jdml.communicate.pace.failures import OnFailure
from jdml.communicate.pace.messages import (
    Ack,
    Applied,
    Arrival,
    MemberInfo,
    Registration,
    Snapshot,
    Traffic,
)
from jdml.communicate.pace.ray_backend import RayRun, local_session, ray_server, run_ray
from jdml.communicate.pace.rules.applies import (
    add,
    apply_optimizer,
    async_admm,
    average,
    dc_asgd,
    delayed_nesterov,
    elastic_center,
    local_steps_by_speed,
)
from jdml.communicate.pace.rules.base import Rule
from jdml.communicate.pace.rules.paces import (
    asynchronous,
    backup,
    partial_barrier,
    stale_synchronous,
    synchronous,
)
from jdml.communicate.pace.runner import WallEvaluation, WallRun
from jdml.communicate.pace.server import Server
from jdml.communicate.pace.sharded import AnyServer, ShardedServer
from jdml.communicate.pace.terms import Terms
from jdml.communicate.pace.threads.hogwild import HogwildRun, Rows, hogwild
from jdml.communicate.pace.threads.run import run_threads
from jdml.communicate.pace.virtual.clock import VirtualClock, VirtualSeconds
from jdml.communicate.pace.virtual.conditions import Network, Outage
from jdml.communicate.pace.virtual.events import VirtualRun
from jdml.communicate.pace.virtual.simulate import simulate
from jdml.communicate.pace.workers.algorithms import AdmmWorker, ElasticWorker, SgdWorker
from jdml.communicate.pace.workers.base import OptaxTask, ProximalTerm, StatefulTask, Task, Worker

__all__ = [
    # The server
    "Server",
    "Rule",
    # When a worker may read
    "asynchronous",
    "stale_synchronous",
    "synchronous",
    "backup",
    "partial_barrier",
    # How an update is applied
    "add",
    "average",
    "apply_optimizer",
    "dc_asgd",
    "delayed_nesterov",
    "elastic_center",
    "async_admm",
    # Workers
    "OptaxTask",
    "SgdWorker",
    "ElasticWorker",
    "AdmmWorker",
    # In threads and processes
    "run_threads",
    "hogwild",
    "local_session",
    "ray_server",
    "run_ray",
    # In virtual time
    "simulate",
    "VirtualClock",
    "Network",
    "Outage",
    "constant",
    "log_normal",
    "by_worker",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Arrivals",
    "heavy_tailed",
    "Closed",
    "Evicted",
    "NotFinite",
    "PaceError",
    "StaleTimeout",
    "OnFailure",
    "Ack",
    "Applied",
    "Arrival",
    "MemberInfo",
    "Registration",
    "Snapshot",
    "Terms",
    "Traffic",
    "RayRun",
    "local_steps_by_speed",
    "AnyServer",
    "ShardedServer",
    "HogwildRun",
    "Rows",
    "WallEvaluation",
    "WallRun",
    "VirtualRun",
    "VirtualSeconds",
    "ProximalTerm",
    "StatefulTask",
    "Task",
    "Worker",
]
