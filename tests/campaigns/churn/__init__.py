"""A store under Ray's real autoscaler, whose worker nodes are drained and killed: `make campaign NAME=churn` (needs
root).

`play.py` is one run.
`losses.py` chooses and plays the node losses, `load.py` uses the store meanwhile, and `verdict.py` checks the record.
`usage.py` measures the processes of the store, and checks that they do not grow.
tests/campaigns/addons/host_churn.py is a campaign of its own, for the hosts of entities.
"""
