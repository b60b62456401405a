"""The stages of one check by the keeper, one file for each duty. machine.py lists the files in the order of a check.

In each file, `begin` is where the previous duty hands over, and `take` handles the answers to the file's own questions.
What a file must remember between a question and its answer is its own `Notes` class.

Never:  I/O, a clock or a call to Ray.
"""
