"""Linearizability checkers for the operations that a store's clients have recorded. Start with verdict.py."""
