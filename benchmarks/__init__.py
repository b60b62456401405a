"""The benchmarks, which `make bench` runs, and their own tests. A benchmark measures, and asserts no timing."""
