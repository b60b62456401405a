"""The chaos campaign: injects random faults into a store on several Ray nodes, and checks the clients' history.

`make campaign NAME=chaos ARGS=--chaos=60` runs an hour in "segments" of five minutes, each with a new Ray cluster and
store. An interrupted run can be resumed. The results are in build/results/chaos.csv.
"""
