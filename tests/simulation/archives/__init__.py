"""Clusters that share a bucket, in virtual time: the product's archive, peers, seeding and store."""
