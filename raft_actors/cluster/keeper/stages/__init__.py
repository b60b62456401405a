"""The stages of one check by the keeper, one file for each duty. machine.py lists the files in the order of a check.

A *check* is one pass of the keeper's loop (machine.py). The stages do no I/O and read no clock: a stage asks a question
by returning an action, and gets the answer as an observation.

In each file, `begin` is where the previous duty hands over, and `take` handles the answers to the file's own questions.
What a file must remember between a question and its answer is its own `Notes` class.
"""
