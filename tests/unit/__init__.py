"""Unit tests, which never start Ray. Each folder here tests the product's folder of the same name."""
