"""The store under the loads that Ray programs make, measured in turns with something else that is up meanwhile.

A shared machine changes its speed within seconds. So a turn lasts about a second, and ratios are taken turn by turn.

table.py lists the shapes. turns.py starts a *side* for each version of the package, and lets the sides take turns.
side.py, callers.py and candidates.py run in a side. They use only the package's public names, which older commits have.
"""
