"""A node of a two-node cluster is lost, with a worker and a shard of the server."""

import contextlib

import pytest

from jdml.communicate.pace import Rule, add, asynchronous
from jdml.communicate.pace.ray_backend import ray_server
from jdml.communicate.pace.ray_backend.session import (
    ENVIRONMENT,
    LOOPBACK,
    forks_expected,
    import_ray,
)
from tests.communicate.pace.problems import start
from tests.communicate.pace.ray_backend.listeners import listeners
from tests.communicate.pace.ray_backend.tasks import Note, TimedWorkers
from tests.communicate.pace.ray_backend.watching import (
    check_once_each,
    give_up_only,
    happened,
    has_ended,
    notes,
    run_during,
)
from tests.support.environment import restoring_environment
from tests.support.waiting import PATIENCE


@pytest.fixture
def two_nodes():
    """``(name of the other node, function that stops it)``."""
    ray = import_ray()
    from ray.cluster_utils import Cluster

    node = {"node_ip_address": LOOPBACK, "object_store_memory": 100_000_000}
    with restoring_environment(**ENVIRONMENT), contextlib.ExitStack() as stack:
        stack.enter_context(forks_expected())
        cluster = Cluster(shutdown_at_exit=False)
        stack.callback(cluster.shutdown)
        cluster.add_node(**node, num_cpus=8, include_dashboard=False)
        stack.callback(ray.shutdown)
        ray.init(address=cluster.address, log_to_driver=False, _node_ip_address=LOOPBACK)
        other = cluster.add_node(**node, num_cpus=8)
        yield other.node_id, lambda: cluster.remove_node(other, allow_graceful=False)


@pytest.mark.slow
def test_a_node_of_two_is_lost(two_nodes, tmp_path, monkeypatch):
    give_up_only(monkeypatch, has_ended)
    other, take_away = two_nodes
    spread = {"num_cpus": 1, "scheduling_strategy": "SPREAD"}
    server = ray_server(
        start(),
        Rule(asynchronous(), add(0.5)),
        2,
        num_shards=2,
        lease=4,
        patience=PATIENCE,
        on_applied=Note(tmp_path),
        actor_options=spread,
    )
    on_other = [shard.name for shard in server.servers if shard.place()[0] == other]
    assert len(on_other) == 1

    def script(until, happenings):
        until(lambda: server.version >= 20)
        take_away()
        until(lambda: happened(happenings, "restored"))
        until(lambda: len(happened(happenings, "started")) == 3)
        later = server.version + 20
        until(lambda: server.version >= later)

    assert {address for _, address in listeners()} <= {LOOPBACK, "::1"}
    workers = TimedWorkers([0.01, 0.01])
    run = run_during(script, server, workers, snapshot_every_seconds=0.3, worker_options=spread)
    assert happened(run.happenings, "lost") == happened(run.happenings, "restored") == on_other
    assert sum(run.restarts.values()) == 1
    assert not run.gone
    for applied in notes(tmp_path).values():
        check_once_each(applied)
