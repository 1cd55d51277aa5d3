"""The stored form of a job: the objects' keys, the records, and :class:`Job` to read them."""

from jdml.islands.job.outer import GlobalModel as GlobalModel
from jdml.islands.job.reader import FORMAT as FORMAT
from jdml.islands.job.reader import FORMATS as FORMATS
from jdml.islands.job.reader import Job as Job
from jdml.islands.job.reader import find_job as find_job
