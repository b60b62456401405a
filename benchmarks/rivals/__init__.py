"""The alternatives to this store ("rivals") that the benchmarks compare it with, one file for each."""
