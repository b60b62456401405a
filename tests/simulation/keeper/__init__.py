"""Worlds in which the keeper starts or recovers a group of modelled members, with a fault before any call."""
