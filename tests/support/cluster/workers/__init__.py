"""Ray's workers have this folder on their PYTHONPATH, and import its files as top-level modules."""
