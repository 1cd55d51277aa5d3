"""Analyzes the HLO of compiled programs: collectives, FLOPs, memory, kernel launches, overlap."""
