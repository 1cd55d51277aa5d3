"""Workers in threads: the same results as in virtual time, and real concurrency."""

import contextlib
import signal
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from jdml.communicate.codecs import one_bit
from jdml.communicate.error_feedback import error_feedback
from jdml.communicate.pace import (
    AdmmWorker,
    ElasticWorker,
    OptaxTask,
    Rule,
    Server,
    SgdWorker,
    ShardedServer,
    Task,
    VirtualClock,
    add,
    async_admm,
    asynchronous,
    average,
    elastic_center,
    run_threads,
    simulate,
    stale_synchronous,
    synchronous,
)
from jdml.sharding import make_mesh
from tests.communicate.pace.problems import Quadratic, sgd_workers, start
from tests.support.waiting import PATIENCE, wait_until

K = 3


EVEN = np.ones((1, K))


def run(rule, workers=None, params=None, **options):
    """``(server, result of the run, all applied updates, workers)``."""
    applied = []
    workers = sgd_workers(Quadratic(K, noise=0.1), K) if workers is None else workers
    server = Server(
        start() if params is None else params,
        rule,
        len(workers),
        on_applied=applied.append,
        push=options.pop("push", None),
    )
    return server, run_threads(server, workers, **options), applied, workers


def threads_alive():
    return [t.name for t in threading.enumerate() if t.name.startswith("worker")]


METHODS = {
    "sgd": (Rule(synchronous(), average()), lambda task, k: SgdWorker(k, task)),
    "push 2, fetch 3": (Rule(synchronous(), average()), lambda task, k: SgdWorker(k, task, 2, 3)),
    "elastic": (
        Rule(synchronous(), elastic_center(0.3)),
        lambda task, k: ElasticWorker(k, task, 2, 0.3),
    ),
    "admm": (async_admm(K, 1), lambda task, k: AdmmWorker(k, task, 2, 1.0)),
}


@pytest.mark.parametrize("method", METHODS)
def test_lockstep_is_what_it_is_in_virtual_time_also_in_two_runs(method):
    rule, worker = METHODS[method]

    def workers():
        task = Quadratic(K, noise=0.1)
        return [worker(task, k) for k in range(K)]

    simulated = Server(start(), rule, K, now=VirtualClock())
    simulate(simulated, workers(), EVEN, num_versions=12)
    server, _, _, crew = run(rule, workers(), num_versions=7)
    assert server.version == 7
    run_threads(server, crew, num_versions=12)
    assert server.version == 12
    np.testing.assert_array_equal(server.params["w"], simulated.params["w"])
    assert not threads_alive()


def test_several_servers_are_one_in_lockstep():
    rule, task = Rule(synchronous(), average()), Quadratic(K, 8, noise=0.1)
    one = Server(start(8), rule, K)
    run_threads(one, sgd_workers(task, K), num_versions=12)
    several = ShardedServer(start(8), rule, K, 3)
    done = run_threads(several, sgd_workers(task, K), num_versions=12)
    np.testing.assert_array_equal(several.params["w"], one.params["w"])
    assert (done.num_pushes >= 12).all()


@pytest.mark.parametrize("staleness", [0, 1, 4])
def test_nobody_is_farther_ahead_than_the_bound_and_no_update_is_applied_twice(staleness):
    _, done, applied, _ = run(
        Rule(stale_synchronous(staleness), add(1 / K)),
        num_versions=60,
        slow_down=np.array([[0.0, 0.0, 0.002]]),
    )
    assert max(a.staleness for a in applied) <= staleness
    assert len({(a.worker, a.clock) for a in applied}) == len(applied)
    assert done.num_pushes.sum() >= len(applied)


def test_threads_in_the_order_of_a_simulation_give_its_updates():
    order, changed, num_versions = [], threading.Condition(), 100

    class Noting(Server):
        def try_pull(self, worker, *args, **options):
            snapshot = super().try_pull(worker, *args, **options)
            order.extend([] if snapshot is None else [worker])
            return snapshot

        def push(self, worker, *args):
            order.append(worker)
            return super().push(worker, *args)

    class InTurn(Server):
        @contextlib.contextmanager
        def turn(self, worker):
            with changed:
                assert changed.wait_for(
                    lambda: self.version >= num_versions or order[0] == worker, PATIENCE
                )
                yield
                del order[:1]
                changed.notify_all()

        def pull(self, worker, *args, **options):
            with self.turn(worker):
                return super().pull(worker, *args, **options)

        def push(self, worker, *args):
            with self.turn(worker):
                return super().push(worker, *args)

    def updates(kind, run, **options):
        seen = []
        server = kind(
            start(),
            Rule(stale_synchronous(3), add(1 / 4)),
            4,
            on_applied=lambda applied: seen.append((applied, server.params["w"].tolist())),
            **options,
        )
        run(server, sgd_workers(Quadratic(4, noise=0.1), 4), num_versions=num_versions)
        return seen[:num_versions]

    times = np.array([[1.0, 1.0, 1.0, 3.0]])
    virtual = updates(Noting, lambda *a, **k: simulate(*a, times, **k), now=VirtualClock())
    assert {applied.staleness for applied, _ in virtual} == {0, 1, 2, 3}
    assert updates(InTurn, run_threads) == virtual


@pytest.mark.parametrize("pipelined", [True, False])
def test_a_pipelined_worker_computes_while_its_update_travels(pipelined):
    """Checks whether the next step starts before each of the first four pushes has finished."""
    began = [threading.Event() for _ in range(20)]

    class Noting(Quadratic):
        def step(self, worker, params, state, index, towards=None):
            began[index].set()
            return super().step(worker, params, state, index, towards)

    class Far(Server):
        on_their_way, most, overlapped = 0, 0, 0

        def push(self, worker, incarnation, seq, *args):
            self.on_their_way += 1
            self.most = max(self.most, self.on_their_way)
            if seq < 4:
                self.overlapped += began[seq + 1].wait(PATIENCE if pipelined else 0.03)
            ack = super().push(worker, incarnation, seq, *args)
            self.on_their_way -= 1
            return ack

    workers = sgd_workers(Noting(1), 1, pipelined=pipelined)
    server = Far(start(), Rule(asynchronous(), add()), 1)
    done = run_threads(server, workers, num_versions=8, rehearse=False)
    assert server.overlapped == (4 if pipelined else 0)
    # there are two buffers, one for the next update and one that is being sent
    assert server.most == 1
    assert done.num_pushes[0] == done.num_steps[0] == server.version


def test_what_error_feedback_owes_goes_on_with_the_worker():
    def fresh():
        return sgd_workers(Quadratic(K, size=8), K)

    rule, push = Rule(synchronous(), average()), error_feedback(one_bit(block=8))
    one = {"devices": jax.devices()[:1]}  # so that all workers use the same program
    whole, _, _, _ = run(rule, fresh(), start(8), push=push, num_versions=10, **one)
    server, _, _, workers = run(rule, fresh(), start(8), push=push, num_versions=4, **one)
    assert all(np.any(worker.residual[0]) for worker in workers)
    run_threads(server, workers, num_versions=10, **one)
    np.testing.assert_array_equal(server.params["w"], whole.params["w"])


def test_a_run_ends_after_its_seconds():
    _, done, _, _ = run(Rule(asynchronous(), add(1 / K)), seconds=0.1)
    assert done.wall_seconds >= 0.1


def test_evaluations_and_times():
    seen, pauses = [], np.array([0.001, 0.002, 0.004])

    class Watched(Quadratic):
        def step(self, *args, **options):
            wait_until(lambda: len(seen) >= 3)
            return super().step(*args, **options)

    server, done, _, _ = run(
        Rule(asynchronous(), add(1 / K)),
        sgd_workers(Watched(K), K),
        num_versions=100,
        slow_down=pauses[None],
        evaluate=lambda params: seen.append(params["w"].copy()) or len(seen),
        evaluate_every_seconds=0.05,
        rehearse=False,
    )
    times = [e.wall_seconds for e in done.evaluations]
    assert times[0] == 0
    assert times[-1] == done.wall_seconds
    assert times == sorted(times)
    assert (done.computing_wall_seconds >= pauses * done.num_steps).all()
    assert 4 <= len(times) <= 2 + done.wall_seconds / 0.05
    assert [e.value for e in done.evaluations] == list(range(1, len(times) + 1))
    assert done.evaluations[-1].version == server.version
    np.testing.assert_array_equal(seen[0], 0)
    np.testing.assert_array_equal(seen[-1], server.params["w"])


@pytest.fixture
def interruptible():
    """Ctrl-C raises an error, also in the background, where it would be ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_ends_the_run_and_it_may_go_on():
    def interrupt(applied):
        if (applied.worker, applied.clock) == (0, 3):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    server = Server(start(), Rule(synchronous(), average()), K, on_applied=interrupt)
    workers = sgd_workers(Quadratic(K), K)
    with pytest.raises(KeyboardInterrupt):
        run_threads(server, workers, seconds=PATIENCE, slow_down=np.array([[0.002] * K]))
    assert not threads_alive()
    version = server.version
    assert version > 0
    run_threads(server, workers, num_versions=version + 5)
    assert {m.clock for m in server.members().values()} == {version + 5}


def loss_fn(params, batch, key):
    x, y = batch
    return jnp.mean((x @ params["w"] - y) ** 2), {}


DRAWS = np.random.default_rng(0)
X = DRAWS.standard_normal((40, 2, 8, 6)).astype(np.float32)
Y = X @ np.arange(6, dtype=np.float32)


def samples(worker, index):
    return X[index % 40, worker], Y[index % 40, worker]


class Placed(OptaxTask):
    """Records the devices of each worker's updates."""

    def __init__(self, *args):
        super().__init__(*args)
        self.devices = {}

    def step(self, worker, *args):
        out = super().step(worker, *args)
        self.devices.setdefault(worker, set()).update(out[0]["w"].devices())
        return out


@pytest.mark.slow
def test_each_worker_has_a_device_and_an_optimiser_of_its_own():
    task = Placed(loss_fn, optax.adam(0.05), samples)
    server, _, _, workers = run(
        Rule(synchronous(), average()),
        sgd_workers(task, 2),
        {"w": np.zeros(6, np.float32)},
        num_versions=30,
        devices=jax.devices()[1:3],
    )
    assert task.devices == {0: {jax.devices()[1]}, 1: {jax.devices()[2]}}
    assert [int(w._state[0].count) for w in workers] == [30, 30]
    error = np.linalg.norm(server.params["w"] - np.arange(6))
    assert error < 0.9 * np.linalg.norm(np.arange(6))


class OnMesh(Task):
    """SGD on a mesh of two devices; the axis "model" divides the parameters."""

    def __init__(self, mesh):
        self.cut = NamedSharding(mesh, PartitionSpec("model"))
        whole = NamedSharding(mesh, PartitionSpec())

        def step(w, x, y):
            loss, g = jax.value_and_grad(lambda w: loss_fn({"w": w}, (x, y), None)[0])(w)
            return -0.05 * g, loss

        self._step = jax.jit(
            step, in_shardings=(self.cut, whole, whole), out_shardings=(self.cut, whole)
        )
        self.shardings = []

    def init(self, worker, params):
        return ()

    def step(self, worker, params, state, index, towards=None):
        update, loss = self._step(params["w"], *samples(worker, index))
        self.shardings.append(update.sharding)
        return {"w": update}, state, loss


def test_a_worker_may_be_a_mesh():
    """One worker uses a single device and the other one a mesh of two other devices."""
    single = OptaxTask(loss_fn, optax.sgd(0.05), samples)
    devices, rule = jax.devices(), Rule(synchronous(), average())
    mesh = OnMesh(make_mesh({"fsdp": 1, "model": 2}, devices=devices[1:3]))
    params = {"w": np.zeros(6, np.float32)}
    server, _, _, _ = run(
        rule,
        [SgdWorker(0, single), SgdWorker(1, mesh)],
        params,
        num_versions=10,
        devices=[devices[0], None],
    )
    assert all(s == mesh.cut and len(s.device_set) == 2 for s in mesh.shardings)
    alone = Server(params, rule, 2, now=VirtualClock())
    simulate(alone, sgd_workers(single, 2), EVEN[:, :2], num_versions=10)
    np.testing.assert_allclose(server.params["w"], alone.params["w"], rtol=1e-5)


def test_refused():
    rule = Rule(asynchronous(), add())
    server, workers = Server(start(), rule, 2), sgd_workers(Quadratic(2), 2)
    with pytest.raises(ValueError, match="never end"):
        run_threads(server, workers)
    with pytest.raises(ValueError, match="created for 2"):
        run_threads(server, workers[:1], seconds=1)
    with pytest.raises(ValueError, match=r"several workers have the number \[1\]"):
        run_threads(server, [workers[1]] * 2, seconds=1)
    with pytest.raises(ValueError, match="virtual"):
        run_threads(Server(start(), rule, 2, now=VirtualClock()), workers, seconds=1)
    with pytest.raises(ValueError, match="on_failure"):
        run_threads(server, workers, seconds=1, on_failure="ignore")
    with pytest.raises(ValueError, match="floats"):
        run_threads(server, workers, seconds=1, slow_down=np.ones((1, 3)))
