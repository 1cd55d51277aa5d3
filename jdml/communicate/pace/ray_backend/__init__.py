"""Backend "ray": fault-tolerant server and worker processes, on one machine or several.

:func:`local_session` starts Ray on this machine's loopback interface. :func:`ray_server` starts one
or several server processes. :func:`run_ray` starts a process for each worker, and replaces failed
processes. This backend requires the optional dependency ``ray``.

    with local_session(num_cpus=4):
        server = ray_server(params, Rule(asynchronous(), add(1 / 8)), 8, num_shards=2, lease=10)
        run = run_ray(server, lambda k: SgdWorker(k, make_task()), seconds=60)

- ``server_process.py`` has the server's Ray actor, and ``worker_handle.py`` the workers' actors.
- ``server.py`` is the client of a server, for use in any process. ``shared_memory.py`` transfers
  parameters and updates between processes of one machine.
- ``run.py`` is the supervisor. It uses ``server_monitor.py`` (snapshots and recovery of servers)
  and ``worker_handle.py`` (the GPUs, start and restart of workers).
"""

from jdml.communicate.pace.ray_backend.run import RayRun as RayRun
from jdml.communicate.pace.ray_backend.run import run_ray as run_ray
from jdml.communicate.pace.ray_backend.server import ray_server as ray_server
from jdml.communicate.pace.ray_backend.session import local_session as local_session
