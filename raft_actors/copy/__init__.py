"""A group's copy in a bucket or a shared folder, which outlives the cluster (ADR 37). Nothing here imports Ray."""
