"""What campaigns and benchmarks share: temporary stores, load generators, and figures with targets."""
