"""A worker process that fine-tunes with transformers and peft, over Gloo.

Its methods are DistributedDataParallel (``f32``, or the name of a hook), ``local bf16 every H``
and ``torchft every H``.
"""

from __future__ import annotations

import argparse
import json
import socket
import time
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM

from benchmarks.crew import serve
from benchmarks.exchange_torch import register
from benchmarks.fine_tune.contender import method_and_interval
from benchmarks.fine_tune.problem import BETAS, CLIP, EPSILON, Problem, Trained
from benchmarks.namespaces import sent_bytes

LIGHTHOUSE_PORT = 29510  # always free, because it is inside a separate namespace


class Loss(torch.nn.Module):
    """A model that returns its loss."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Mean over the tokens that contribute to the loss."""
        total, count = self.sums(batch)
        return total / count

    def sums(self, batch: torch.Tensor) -> torch.Tensor:
        """Sum over the tokens with a loss, and their number; batch: int [rows, seq_len + 1, 2]."""
        ids, counts = batch[..., 0], batch[..., 1]
        logits = self.model(input_ids=ids[:, :-1], use_cache=False).logits
        losses = cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten(), reduction="none")
        weights = counts[:, 1:].flatten()
        return torch.stack([(losses * weights).sum(), weights.sum()])


class Averager:
    """PyTorch's ``PeriodicModelAverager`` with half of its bytes.

    That class sends the weights in their own dtype. Weights in 16 bits would lose most of what a
    few steps have learned, so this one sends their changes since the last average, in bfloat16.
    """

    def __init__(self, params: list[torch.Tensor]) -> None:
        self.params = params
        self.anchors = [p.detach().clone() for p in params]
        self.flat = torch.zeros(sum(p.numel() for p in params), dtype=torch.bfloat16)
        self.changes = self.flat.split([p.numel() for p in params])

    @torch.no_grad()
    def average(self) -> None:
        for p, anchor, change in zip(self.params, self.anchors, self.changes, strict=True):
            change.copy_(p.sub_(anchor).flatten())
        dist.all_reduce(self.flat)
        for p, anchor, change in zip(self.params, self.anchors, self.changes, strict=True):
            p.copy_(anchor.add_(change.view_as(p), alpha=1 / dist.get_world_size()))


class Worker:
    """A model, its optimiser and its way to exchange."""

    def __init__(self, job: argparse.Namespace) -> None:
        self.problem = Problem(job.problem, job.worker, job.num_workers)
        self.job = job
        model = AutoModelForCausalLM.from_pretrained(self.problem.model, dtype=torch.float32)
        if Trained(**json.loads(job.shape)).rank:
            from peft import PeftModel

            model = PeftModel.from_pretrained(model, self.problem.adapters, is_trainable=True)
        self.loss = Loss(model)
        self.model: Any = self.loss
        self.params = [p for p in model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.Adam(self.params, betas=BETAS, eps=EPSILON, fused=True)
        self.averager: Averager | None = None
        self.number, self.interval = 0, 1

    def start(self, name: str) -> None:
        """Selects the method, and allocates its memory with a step that changes nothing."""
        method, self.interval = method_and_interval(name)
        if self.interval == 1:
            self.model = DistributedDataParallel(self.loss, gradient_as_bucket_view=True)
            register(self.model, method)
        self._backward(0)
        self.optimizer.zero_grad(set_to_none=False)
        self.optimizer.step()
        for state in self.optimizer.state.values():
            state["step"].zero_()
        if method == "local bf16":
            self.averager = Averager(self.params)
        elif method == "torchft":
            self._join_torchft()
        elif self.interval > 1:
            raise ValueError(f"PyTorch takes local steps as local bf16 or torchft, got {method!r}.")

    def _join_torchft(self) -> None:
        """torchft's DiLoCo, with the plain mean as its outer step; it hooks into the optimiser."""
        from torchft import Manager, ProcessGroupGloo
        from torchft.coordination import LighthouseServer
        from torchft.local_sgd import DiLoCo

        job, patience = self.job, timedelta(hours=1)
        lighthouse = f"{job.coordinator.rpartition(':')[0]}:{LIGHTHOUSE_PORT}"
        if job.worker == 0:
            self.lighthouse = LighthouseServer(bind=lighthouse, min_replicas=job.num_workers)
        dist.barrier()
        host = socket.gethostname()
        self.store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        self.manager = Manager(
            ProcessGroupGloo(timeout=patience),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=job.num_workers,
            use_async_quorum=False,
            timeout=patience,
            quorum_timeout=patience,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=self.store.port,
            lighthouse_addr=f"http://{lighthouse}",
            replica_id=f"worker{job.worker}",
            init_sync=False,
        )
        outer = torch.optim.SGD(self.params, lr=1.0)
        DiLoCo(
            self.manager, [self.loss], self.optimizer, outer, self.interval, pin_memory=False
        ).__enter__()

    def _backward(self, number: int) -> None:
        self.optimizer.zero_grad()
        self.model(torch.from_numpy(self.problem.train[number]).long()).backward()

    def train(self, steps: int) -> dict[str, Any]:
        """Runs the next steps; returns their end times on a shared clock, and the bytes sent."""
        sent, begin, ends = sent_bytes(), time.perf_counter(), []
        for _ in range(steps):
            self._backward(self.number)
            torch.nn.utils.clip_grad_norm_(self.params, CLIP)
            self.optimizer.param_groups[0]["lr"] = float(self.problem.rates[self.number])
            self.optimizer.step()
            self.number += 1
            if self.averager and self.number % self.interval == 0:
                self.averager.average()
            ends.append(time.perf_counter())
        return {"begin": begin, "ends": ends, "sent": sent_bytes() - sent}

    @torch.no_grad()
    def validate(self) -> float:
        """Mean loss on held-out documents; each batch covers all workers."""
        means = []
        for rows in self.problem.valid:
            sums = self.loss.sums(torch.from_numpy(rows).long())
            dist.all_reduce(sums)
            means.append(float(sums[0] / sums[1]))
        return float(np.mean(means))


def main(make: type[Worker] = Worker) -> None:
    """Connects to the other processes and answers requests."""
    parser = argparse.ArgumentParser()
    for name in ("num-workers", "worker"):
        parser.add_argument(f"--{name}", type=int, required=True)
    for name in ("coordinator", "problem", "shape"):
        parser.add_argument(f"--{name}", required=True)
    job = parser.parse_args()
    torch.set_num_threads(1)
    address = f"tcp://{job.coordinator}"
    dist.init_process_group("gloo", address, rank=job.worker, world_size=job.num_workers)
    worker = make(job)
    serve({name: getattr(worker, name) for name in ("start", "train", "validate")})
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
