"""Deterministic simulations: the product's real code runs on simulated time, network and disks."""
