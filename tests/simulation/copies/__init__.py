"""Clusters that share a bucket, in virtual time: the product's copy, peers, seeding and store (ADR 37)."""
