"""A process that fine-tunes Pythia with ``transformers`` and GradientMail, through a bucket.

The process after the last worker runs beside the S3 server and only merges (the role ``syncer``).
A worker that merged would upload the whole model in f32 over its slow link, in every round.
"""

from typing import Any

import gradientmail as gm

from benchmarks.fine_tune.task import Reading, Share
from benchmarks.fine_tune.worker_local import Learner
from benchmarks.harness import worker
from benchmarks.harness.s3_server import BUCKET

SMALLEST = {"delta_dtype": "F4", "commit_dtype": "F4"}
"""Four bits a weight in both directions."""


class Worker(worker.Worker):
    """One node of GradientMail."""

    def __init__(self, job: worker.Job) -> None:
        super().__init__(job)
        self.share, self.trains = Share(job), job.worker < job.num_workers

    def prepare(
        self,
        run: str,
        steps: int,
        peak: float,
        alignment: str = "Carry",
        merge: str = "Rda",
        poll: float = 0.5,
        **diloco: Any,
    ) -> None:
        """Loads the model and joins the run; ``diloco`` goes to ``gradientmail.DiLoCo``."""
        self.learner, self.steps = Learner(self.share, steps, peak), steps
        algorithm = gm.DiLoCo(
            alignment=getattr(gm, alignment)(),
            merge=getattr(gm, merge)(),
            **SMALLEST | {"quorum_size": self.share.num_workers} | diloco,
        )
        self.session = gm.Session(
            self.learner.model,
            algorithm=algorithm,
            mailbox=gm.S3Mailbox(BUCKET.removeprefix("s3://"), run),
            role="learner" if self.trains else "syncer",
            poll_interval=poll,
        )
        self.session.join()

    def run(self) -> tuple[Reading, Reading]:
        """Trains to the end; returns the counters at the first step and with the last model."""
        began = Reading.now()
        self.session.run(self.learner.step, range(self.steps))
        return began, Reading.now()

    def validate(self) -> list[float]:
        return self.learner.validate() if self.trains else []


if __name__ == "__main__":
    Worker.main()
