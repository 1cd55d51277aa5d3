"""Processes and files: finding the other hosts, the watchdog, signals, disks and buckets."""
