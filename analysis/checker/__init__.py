"""Whether a run's history is linearizable. verdict.py combines the search with the check by versions."""
