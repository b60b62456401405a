"""Mutation testing: shows that the simulations and campaigns find real bugs.

A *mutant* is a patch in `patches/` that inserts one bug into the product, such as a vote that is sent before it is
durable. Its *catcher* is the simulation or campaign that must fail once the patch is applied.
"""
