"""Benchmarks the store under typical workloads ("shapes"), in short turns that alternate with a competitor's.

A shared machine changes its speed within seconds. So a turn lasts about a second, and ratios are taken turn by turn.

table.py lists the shapes. turns.py starts a *side* for each version of the package, and lets the sides take turns.
side.py, callers.py and candidates.py run in a side. They use only the package's public names, which older commits have.
"""
