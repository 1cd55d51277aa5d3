"""Models of the network and of worker failures, for simulations of asynchronous training."""

import dataclasses
import math
from typing import Literal

import numpy as np

from jdml.communicate.cost import Link


@dataclasses.dataclass(frozen=True)
class Network:
    """A model of transfer times.

    A message takes ``latency * exp(jitter n) + bytes / bandwidth`` on the worker's link, with n
    standard normal. Then it takes ``bytes / server_bandwidth`` on the server's link, which
    transfers one message at a time in the order of sending. The two directions are independent.

    Args:
      link: The link of each worker, in simulated seconds and bytes per simulated second.
      server_bandwidth: Total bytes per simulated second of the server, in each direction.
      jitter: Sigma >= 0 of the log-normal factor of the latency. With jitter, messages may arrive
        in another order.
      duplicated: Probability that a push arrives twice, at different times.
    """

    link: Link
    server_bandwidth: float = math.inf
    jitter: float = 0.0
    duplicated: float = 0.0

    def __post_init__(self) -> None:
        if not (self.server_bandwidth > 0 and self.jitter >= 0 and 0 <= self.duplicated < 1):
            raise ValueError(
                f"{self}: expected server_bandwidth > 0, jitter >= 0 and 0 <= duplicated < 1."
            )


class NetworkState:
    """The state of a simulated network: the load of the server's link, and random numbers."""

    def __init__(self, network: Network, seed: int) -> None:
        self._network = network
        self._draws = np.random.default_rng([seed, 0x4E7])
        # The time at which the server's link becomes idle, in each direction.
        self._free = {"up": 0.0, "down": 0.0}

    def arrival(self, direction: str, now: float, nbytes: int) -> float:
        """The time at which a message that is sent now has arrived completely."""
        network, latency = self._network, self._network.link.latency
        if network.jitter:
            latency *= math.exp(network.jitter * self._draws.standard_normal())
        arrival_time = now + latency + nbytes / network.link.bandwidth
        if nbytes and network.server_bandwidth < math.inf:
            arrival_time = (
                max(arrival_time, self._free[direction]) + nbytes / network.server_bandwidth
            )
            self._free[direction] = arrival_time
        return arrival_time

    def duplicates_next(self) -> bool:
        return bool(self._network.duplicated and self._draws.random() < self._network.duplicated)


@dataclasses.dataclass(frozen=True)
class Outage:
    """A worker is killed or frozen, and may return later.

    A killed worker loses its current computation, but messages that it has sent still arrive. It
    returns as a new incarnation. A frozen worker continues where it stopped. If its lease has
    expired in the meantime, the server rejects its next call, and it registers again.

    Args:
      worker: Worker id.
      virtual_seconds: Time of the failure, > 0.
      kind: ``"killed"`` or ``"frozen"``.
      back_after_virtual_seconds: Duration of the failure; ``inf`` if the worker never returns.
    """

    worker: int
    virtual_seconds: float
    kind: Literal["killed", "frozen"] = "killed"
    back_after_virtual_seconds: float = math.inf

    def __post_init__(self) -> None:
        fits = self.virtual_seconds > 0 and self.back_after_virtual_seconds > 0
        if self.kind not in ("killed", "frozen") or not fits:
            raise ValueError(
                f"{self}: expected kind 'killed' or 'frozen', and times greater than 0."
            )
