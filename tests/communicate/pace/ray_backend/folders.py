"""Lists the folders of shared memory."""

from jdml.communicate.pace.ray_backend.shared_memory import ROOT


def folders_of(*pids):
    """The shared memory of these processes; that of others comes and goes during a test."""
    return {folder.name for pid in pids for folder in ROOT.glob(f"jdml-shared-{pid}-*")}
